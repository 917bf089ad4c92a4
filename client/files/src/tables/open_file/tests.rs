//! What is known of an open file after writes, reports, truncates and closes.

use common::env::Env;
use types::{
    inode::{Modified, TruncateIntent},
    rpc::meta::LengthReport,
    user::Identity,
};

use super::*;
use crate::cache::{Cache, inode::tests::inode};

fn open(inode: &Inode) -> (OpenFiles, Arc<OpenFile>) {
    let files = OpenFiles::new(
        &Cache::new(&MetaLeases::new(&Env::seeded(1))),
        &handover::Handover::NONE,
    );
    let file = files.acquire(inode, Env::seeded(1).now()).unwrap();
    (files, file)
}

#[test]
fn writes_are_read_here_before_they_are_reported() {
    let (_, file) = open(&inode(10, 0));
    assert_eq!((file.length(), file.is_dirty()), (10, false));
    file.state.apply(|it| it.wrote(25, it.truncate_version()));
    file.state.apply(|it| it.wrote(20, it.truncate_version()));
    assert_eq!((file.length(), file.is_dirty()), (25, true));
    // Attributes from before the write do not hide it.
    file.learn(&inode(10, 0));
    assert_eq!(file.length(), 25);
}

#[test]
fn a_report_covers_only_the_writes_before_it() {
    let (_, file) = open(&inode(0, 0));
    assert_eq!(file.draft(), None);
    file.state.apply(|it| it.wrote(5, it.truncate_version()));
    let draft = file.draft().unwrap();
    assert_eq!(draft.report.end, 5);
    file.state.apply(|it| it.wrote(9, it.truncate_version()));
    file.state.apply(|it| it.reported(&draft, &inode(5, 0)));
    assert!(file.is_dirty());
    let draft = file.draft().unwrap();
    assert_eq!(draft.report.end, 9);
    file.state.apply(|it| it.reported(&draft, &inode(9, 0)));
    assert_eq!(
        (file.length(), file.is_dirty(), file.draft()),
        (9, false, None)
    );
}

#[test]
fn a_truncate_by_another_client_replaces_the_reported_length() {
    let (_, file) = open(&inode(0, 0));
    file.state.apply(|it| it.wrote(100, it.truncate_version()));
    let draft = file.draft().unwrap();
    file.state.apply(|it| it.reported(&draft, &inode(100, 0)));
    file.learn(&inode(3, 1));
    assert_eq!(file.length(), 3);
    // Late attributes from before the truncate change nothing.
    file.learn(&inode(100, 0));
    assert_eq!(file.length(), 3);
    file.state.apply(|it| it.wrote(8, it.truncate_version()));
    assert_eq!(
        file.draft().unwrap().report,
        LengthReport {
            end: 8,
            truncate_version: TruncateVersion(1),
            ask_chains: false,
            count_holes: false,
            modified: Modified::Before,
        }
    );
}

#[test]
fn after_a_truncate_by_another_client_the_chains_are_asked_for_the_length() {
    let (_, file) = open(&inode(0, 0));
    let began = file.truncate_version();
    file.state.apply(|it| it.wrote(100, began));
    file.learn(&inode(3, 1));
    // Reads here still find it until the metadata server has determined the length.
    assert_eq!(file.length(), 100);
    let report = file.draft().unwrap().report;
    assert_eq!((report.end, report.ask_chains), (0, true));
    file.state.apply(|it| it.wrote(8, it.truncate_version()));
    // A write that was under way during the truncate.
    file.state.apply(|it| it.wrote(90, began));
    let draft = file.draft().unwrap();
    assert_eq!((draft.report.end, draft.report.ask_chains), (8, true));
    file.state.apply(|it| it.reported(&draft, &inode(8, 1)));
    assert_eq!((file.length(), file.is_dirty()), (8, false));
    file.state.apply(|it| it.wrote(9, it.truncate_version()));
    assert!(!file.draft().unwrap().report.ask_chains);
}

#[test]
fn a_close_beside_other_writers_does_not_settle_the_length() {
    let (_, file) = open(&inode(0, 0));
    for session in [8, 9] {
        file.state
            .apply(|it| it.add_session(SessionId(session), &Identity::default()));
    }
    file.state.apply(|it| it.wrote(100, it.truncate_version()));
    let draft = file.draft().unwrap();
    file.state.apply(|it| it.closed(&draft, &inode(3, 1)));
    assert_eq!((file.length(), file.is_dirty()), (100, true));
    file.state.apply(|it| it.remove_session(SessionId(8)));
    let draft = file.draft().unwrap();
    assert!(draft.report.ask_chains);
    file.state.apply(|it| it.closed(&draft, &inode(100, 1)));
    assert_eq!((file.length(), file.is_dirty()), (100, false));
}

#[test]
fn a_close_beside_other_writers_leaves_the_holes_to_be_counted() {
    let (_, file) = open(&inode(0, 0));
    for session in [8, 9] {
        file.state
            .apply(|it| it.add_session(SessionId(session), &Identity::default()));
    }
    file.state.apply(InodeState::changed_holes);
    let draft = file.draft().unwrap();
    file.state.apply(|it| it.closed(&draft, &inode(0, 0)));
    assert!(file.draft().unwrap().report.count_holes);
}

#[test]
fn an_append_of_the_previous_process_replaces_no_time() {
    let (_, file) = open(&inode(0, 0));
    file.state.apply(InodeState::resume_append);
    let report = file.draft().unwrap().report;
    assert!(report.ask_chains && report.modified == types::inode::Modified::Before);
}

#[test]
fn a_close_counts_the_holes_that_an_fsync_has_left() {
    let (_, file) = open(&inode(0, 0));
    file.state.apply(InodeState::changed_holes);
    let draft = file.draft().unwrap();
    file.state.apply(|it| it.reported(&draft, &inode(0, 0)));
    file.state.apply(|it| it.synced(&draft));
    assert!(file.draft().is_none());
    file.state.apply(InodeState::recount_holes);
    let draft = file.draft().unwrap();
    assert!(draft.report.count_holes);
    file.state.apply(|it| it.reported(&draft, &inode(0, 0)));
    file.state.apply(InodeState::recount_holes);
    assert!(file.draft().is_none());
}

#[test]
fn writes_that_skip_the_end_of_a_chunk_or_may_fill_a_hole_are_noted() {
    let (_, file) = open(&inode(100, 0));
    let chunk = u64::from(file.layout.chunk_size);
    assert!(!file.changes_holes(0) && !file.changes_holes(chunk - 1));
    assert!(file.changes_holes(chunk));
    file.state.apply(InodeState::changed_holes);
    file.state
        .apply(|it| it.wrote(200 + chunk, it.truncate_version()));
    let draft = file.draft().unwrap();
    assert!(draft.report.count_holes);
    let mut sparse = inode(200 + chunk, 0);
    sparse.times.ctime_ns += 1;
    if let InodeData::File { holes, .. } = &mut sparse.data {
        *holes = chunk;
    }
    file.state.apply(|it| it.reported(&draft, &sparse));
    assert!(file.changes_holes(0));
    file.state.apply(|it| it.wrote(1, it.truncate_version()));
    assert!(!file.draft().unwrap().report.count_holes);
}

#[test]
fn a_truncate_here_forgets_unreported_writes() {
    let (_, file) = open(&inode(0, 0));
    file.state.apply(|it| it.wrote(100, it.truncate_version()));
    let mut cut = inode(100, 1);
    if let InodeData::File { truncating, .. } = &mut cut.data {
        *truncating = Some(TruncateIntent { length: 4 });
    }
    file.state.apply(|it| it.truncated(&cut));
    assert_eq!((file.length(), file.is_dirty()), (4, false));
}

#[test]
fn a_file_lives_until_its_last_use_and_then_returns_its_holds() {
    let (files, file) = open(&inode(0, 0));
    let again = files.acquire(&inode(4, 0), Env::seeded(1).now()).unwrap();
    assert!(Arc::ptr_eq(&file, &again));
    assert_eq!(file.length(), 4);
    file.holds.lock().push(HeldSession {
        id: SessionId(3),
        kept: HandoverRecord::default(),
    });
    assert!(files.release(InodeId(7)).is_empty());
    assert!(files.get(InodeId(7)).is_some());
    let held = files.release(InodeId(7));
    assert!(held.len() == 1 && held[0].id == SessionId(3));
    assert!(files.is_empty());
    assert!(files.release(InodeId(7)).is_empty());
}

#[test]
fn reports_are_sent_under_the_session_of_a_writer() {
    let (files, file) = open(&inode(0, 0));
    assert!(!file.has_writers());
    let identity = Identity {
        uid: 12,
        ..Identity::default()
    };
    file.state
        .apply(|it| it.add_session(SessionId(8), &identity));
    assert!(file.has_writers() && files.matching(OpenFile::has_unreported).is_empty());
    file.state.apply(|it| it.wrote(1, it.truncate_version()));
    let draft = file.draft().unwrap();
    assert_eq!(
        (draft.session, draft.identity),
        (Some(SessionId(8)), identity)
    );
    assert_eq!(files.matching(OpenFile::has_unreported).len(), 1);
    file.state.apply(|it| it.remove_session(SessionId(8)));
    assert!(file.has_writers());
}
