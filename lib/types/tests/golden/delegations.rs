//! The write-back log of a mount, and its delegations.

use types::{
    extension::Extensions,
    inode::Modified,
    lease::Unit,
    limit::Amount,
    rpc::meta::{Deferred, DeferredChange, Edit, EditChange, FileStep, LogEntry, NewFile},
};

use super::*;

const PARENT: InodeId = InodeId(5);
const INODE: InodeId = InodeId(300);

/// Checks the entry of a change. `golden` follows the user, the time and the inode.
#[track_caller]
fn in_the_log(change: DeferredChange, golden: &str) {
    let identity = Identity {
        uid: 1,
        gid: 2,
        groups: Groups::Known(Vec::new()),
    };
    let deferred = Deferred {
        identity,
        at_ns: 3,
        inode: INODE,
        change,
    };
    let entry = LogEntry::Change(Box::new(deferred));
    on_the_wire(&entry, &format!("040102000003ac02{golden}"));
}

fn edit(change: EditChange) -> Edit {
    Edit {
        follows: 1,
        at_ns: 2,
        change,
    }
}

#[test]
fn batches_and_their_replies() {
    let request = meta::WriteBackRequest {
        epoch: 2,
        first: 300,
        entries: vec![
            LogEntry::Acquire(Unit::Directory(PARENT), PARENT),
            LogEntry::Reserve(PARENT),
            LogEntry::Return(Unit::Group(7)),
            LogEntry::End,
        ],
        is_ending: true,
        grant: None,
    };
    on_the_wire(&request, "02ac0204000005050105020107030100");
    let ids = meta::ReservedIds {
        group: 7,
        next: 8,
        layouts: vec![layout()],
    };
    let quotas = meta::UnitQuotas {
        tops: vec![InodeId(4)],
        members: [InodeId(3)].into(),
    };
    let reply = meta::WriteBackReply {
        committed: 300,
        ended: Some("a".to_owned()),
        acquired: vec![(Unit::Directory(PARENT), quotas)],
        reserved: vec![(6, ids)],
        credits: vec![(InodeId(4), Amount { bytes: 1, files: 2 })],
        must_pause: true,
        now_ns: 9,
    };
    on_the_wire(
        &reply,
        "ac0201016101000501040103010607080101028080400403820200010401020109",
    );
}

#[test]
fn deferred_creates_and_edits() {
    let written = FileStep::Written {
        length: 7,
        modified: Modified::At(8),
        at_ns: 9,
    };
    let xattr = edit(EditChange::Xattr(b"b".to_vec(), b"c".to_vec()));
    let file = NewFile {
        parent: PARENT,
        name: b"a".to_vec(),
        mode: 0o644,
        umask: 0o22,
        steps: vec![written, FileStep::Edit(xattr)],
        session: Some(SessionId(6)),
        reserved: 10,
        is_refused: true,
    };
    in_the_log(
        DeferredChange::Create(file),
        "00050161a40312020007010809010102020162016301060a01",
    );
    let acl = Acl {
        mode: 0o750,
        extended: None,
    };
    in_the_log(
        DeferredChange::Edit(edit(EditChange::DefaultAcl(Some(acl)))),
        "0701020301e80300",
    );
}

#[test]
fn deferred_changes_of_names() {
    let (parent, name) = (PARENT, || b"a".to_vec());
    let mkdir = meta::MkdirRequest {
        parent,
        name: name(),
        mode: 0o750,
        umask: 0o22,
    };
    in_the_log(DeferredChange::Mkdir(mkdir), "01050161e80312");
    let symlink = meta::SymlinkRequest {
        parent,
        name: name(),
        target: b"b".to_vec(),
    };
    in_the_log(DeferredChange::Symlink(symlink), "020501610162");
    let link = meta::LinkRequest {
        inode: INODE,
        session: None,
        parent,
        name: name(),
    };
    in_the_log(DeferredChange::Link(link), "03ac0200050161");
    let unlink = meta::UnlinkRequest {
        parent,
        name: name(),
        hold: None,
        is_temporary: true,
    };
    in_the_log(DeferredChange::Unlink(unlink), "040501610001");
    let rmdir = meta::NameRequest {
        parent,
        name: name(),
    };
    in_the_log(DeferredChange::Rmdir(rmdir), "05050161");
    let rename = meta::RenameRequest {
        parent,
        name: name(),
        new_parent: InodeId(6),
        new_name: b"b".to_vec(),
        mode: meta::RenameMode::NoReplace,
        hold: None,
    };
    in_the_log(DeferredChange::Rename(rename), "060501610601620100");
}

#[test]
fn recalls_and_refused_data() {
    on_the_wire(&Fact::Delegation(Unit::Directory(PARENT)), "090005");
    let recall = meta::RecallUnitsRequest {
        client: ClientId(2),
        moves: 3,
        units: vec![Unit::Group(7)],
        is_overdue: true,
    };
    on_the_wire(&recall, "020301010701");
    let refused = meta::RefusedDataRequest {
        inode: INODE,
        is_stored: true,
    };
    on_the_wire(&refused, "ac0201");
}

#[test]
fn the_epoch_of_an_ordinary_request() {
    let mut extensions = Extensions::default();
    extensions.set(&meta::EPOCH, &300).unwrap();
    on_the_wire(&extensions, "01090002ac02");
}
