//! What the head does with a client's update: whether it is well formed (W1), and its steps under
//! the chunk lock (W3, W5, W12).
//!
//! ```text
//!   looked      -> Answer: it has run already, or it changes nothing
//!               -> Settle, then the driver finishes the pending version and looks again, or tells `not_settled`
//!               -> Make
//!               -> Fail
//!   not_settled -> Make (a removal) or Fail
//! ```
//!
//! **The rule about pending versions.** A pending version that an earlier attempt left behind may
//! already be committed further down the chain. A different update must never take the same version
//! number: a follower that has committed the old version would answer "already done" and drop the
//! new one. So the head first settles the old version, which means that it forwards its content
//! once more and commits it, and then runs the new update. When the old version cannot be settled
//! because a disk is full or its bytes are damaged, a removal takes the version number *after* it
//! instead. A removal does not depend on the old content, and late requests for the old version
//! find a higher version.

use types::{
    chunk::{ChunkMeta, Update, scatter::SPAN_MAX},
    layout::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN},
    rpc::storage::{Guard, Marker, UpdateDone, UpdateItem},
    status::{Outcome, Status, StatusCode},
    version::ChunkVersion,
};

/// What the driver does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// This is the result.
    Answer(UpdateDone),
    /// Finish the pending version of this record.
    Settle(ChunkMeta),
    /// Make this version. `had_pending`: another one is pending, which it replaces.
    Make {
        version: ChunkVersion,
        had_pending: bool,
    },
    Fail(Status),
}

/// A client's update that holds the chunk lock at the head.
#[derive(Clone, Debug)]
pub(crate) struct AtHead<'a> {
    item: &'a UpdateItem,
    has_settled: bool,
    /// That of its layer when it had the lock.
    marker: Option<Marker>,
}

/// What the chunk's record says about an update.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Found {
    /// The update has run already, or it changes nothing.
    Done(UpdateDone),
    Pending,
    /// The version that the update makes.
    Next(ChunkVersion),
    VersionsExhausted,
}

/// The highest version that a chunk can have.
pub(crate) const VERSION_MAX: u32 = u32::MAX - 2;

impl<'a> AtHead<'a> {
    pub(crate) fn new(item: &'a UpdateItem) -> Self {
        Self {
            item,
            has_settled: false,
            marker: None,
        }
    }

    /// Adds the marker of the chunk's layer, so that an update of a sealed layer is refused (LY4).
    pub(crate) fn with_marker(self, marker: Option<Marker>) -> Self {
        Self { marker, ..self }
    }

    /// The refusal of an update that has not run before, if its layer is sealed.
    fn sealed(&self) -> Option<Next> {
        let is_allowed = match self.marker? {
            Marker::Sealed => false,
            Marker::Retired => self.item.update == Update::Remove,
        };
        let why = || format!("layer {} is sealed", self.item.chunk.inode);
        (!is_allowed).then(|| Next::Fail(Status::new(StatusCode::Sealed, why()).refused()))
    }

    /// The driver has looked: `known` is the result when this very update is known to be done,
    /// `meta` the chunk's record.
    pub(crate) fn looked(&mut self, known: Option<UpdateDone>, meta: Option<&ChunkMeta>) -> Next {
        if let Some(done) = known {
            return Next::Answer(done);
        }
        match (find(self.item, meta), meta) {
            (Found::Done(done), Some(meta)) if meta.tag == Some(self.item.tag) => {
                Next::Answer(done)
            }
            // The next layer may have what this update would change.
            (Found::Done(done), _) => self.sealed().unwrap_or(Next::Answer(done)),
            (Found::Pending, Some(meta)) if !self.has_settled => {
                self.has_settled = true;
                Next::Settle(meta.clone())
            }
            (Found::Pending, _) => {
                let why = format!("chunk {} has a pending version again", self.item.chunk);
                Next::Fail(Status::new(StatusCode::Internal, why))
            }
            (Found::Next(version), _) => self.make(version, meta, false),
            (Found::VersionsExhausted, _) => self.exhausted(),
        }
    }

    /// The pending version of `before` could not be settled.
    pub(crate) fn not_settled(&self, before: &ChunkMeta, status: Status) -> Next {
        match passes_over(self.item.update, before, &status) {
            Some(Found::Next(version)) => return self.make(version, Some(before), true),
            Some(Found::VersionsExhausted) => return self.exhausted(),
            Some(Found::Done(_) | Found::Pending) | None => {}
        }
        let pending = before.pending.as_ref();
        let own = pending.and_then(|pending| pending.tag) == Some(self.item.tag);
        // An earlier attempt of this update may have left the version, which may then still be
        // committed. And if it is not known why the version could not be settled, the next attempt
        // may succeed: a refusal would be final.
        Next::Fail(if own || status.outcome == Outcome::Unknown {
            status.unknown()
        } else {
            status.refused()
        })
    }

    fn make(&self, version: ChunkVersion, meta: Option<&ChunkMeta>, had_pending: bool) -> Next {
        if let Some(refusal) = self.sealed() {
            return refusal;
        }
        match check_guard(self.item, meta) {
            Ok(()) => Next::Make {
                version,
                had_pending,
            },
            Err(status) => Next::Fail(status),
        }
    }

    fn exhausted(&self) -> Next {
        let chunk = self.item.chunk;
        let why = format!("chunk {chunk} has used up its versions; copy the file");
        Next::Fail(Status::new(StatusCode::Internal, why).refused())
    }
}

/// Whether the update is valid for a chunk of this size and this payload (W1).
///
/// This and `check_guard` must refuse everything that the engine would. The update is forwarded
/// while it is written, so a head that cannot write it has to leave its chain. Otherwise any client
/// could make it do that.
pub(crate) fn check_update(
    update: Update,
    chunk_size: u32,
    payload: Option<usize>,
) -> Result<(), Status> {
    let invalid = |why: String| Err(Status::new(StatusCode::InvalidArgument, why).refused());
    if !chunk_size.is_power_of_two() || !(CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&chunk_size) {
        return invalid(format!("{chunk_size} is not a chunk size"));
    }
    let end = match update {
        Update::Write { offset, length } => {
            if payload != Some(length as usize) {
                return invalid(format!(
                    "a write of {length} bytes with a payload of {payload:?}"
                ));
            }
            u64::from(offset) + u64::from(length)
        }
        Update::Scatter { offset, length } => {
            if payload.is_none() || !(1..=SPAN_MAX).contains(&length) {
                return invalid(format!(
                    "{update:?} needs a payload and up to {SPAN_MAX} bytes"
                ));
            }
            u64::from(offset) + u64::from(length)
        }
        _ if payload.is_some() => return invalid(format!("{update:?} has no payload")),
        Update::Extend { length } | Update::Truncate { length } => u64::from(length),
        Update::Remove => 0,
    };
    if end > u64::from(chunk_size) {
        let why = format!("byte {end} lies beyond the chunk of {chunk_size} bytes");
        return Err(Status::new(StatusCode::OutOfRange, why).refused());
    }
    Ok(())
}

fn find(item: &UpdateItem, meta: Option<&ChunkMeta>) -> Found {
    let update = item.update;
    let Some(meta) = meta else {
        return match update {
            Update::Truncate { .. } | Update::Remove => Found::Done(UpdateDone {
                length: 0,
                commit_version: ChunkVersion(0),
                chain_version: item.chain_version,
                checksum: types::checksum::Checksum::default(),
            }),
            Update::Write { .. } | Update::Scatter { .. } | Update::Extend { .. } => {
                Found::Next(ChunkVersion(1))
            }
        };
    };
    if meta.tag == Some(item.tag) {
        return Found::Done(done(meta));
    }
    if meta.pending.is_some() {
        return Found::Pending;
    }
    let nothing_to_do = match update {
        Update::Remove => !meta.exists,
        // The new version stops an append behind a hole that the truncate has shortened
        // (protocol L8).
        Update::Truncate { .. } if item.guard != Guard::None => !meta.exists,
        Update::Truncate { length } => !meta.exists || meta.length <= length,
        Update::Extend { length } => meta.exists && meta.length >= length,
        Update::Write { .. } | Update::Scatter { .. } => false,
    };
    if nothing_to_do {
        Found::Done(done(meta))
    } else {
        after(meta.commit_version)
    }
}

/// Whether the chunk is as the update requires it. Updates that came before have committed by now.
fn check_guard(item: &UpdateItem, meta: Option<&ChunkMeta>) -> Result<(), Status> {
    let refused = |code, why: String| Err(Status::new(code, why).refused());
    let existing = meta.filter(|meta| meta.exists);
    let length = existing.map_or(0, |meta| meta.length);
    let version = meta.map_or(ChunkVersion(0), |meta| meta.commit_version);
    match (item.guard, item.update) {
        (_, Update::Write { .. } | Update::Scatter { .. } | Update::Extend { .. })
            if length > item.chunk_size =>
        {
            let why = format!(
                "the chunk has {length} bytes, more than a chunk of {}",
                item.chunk_size
            );
            refused(StatusCode::OutOfRange, why)
        }
        (Guard::Unwritten | Guard::AtEnd, Update::Write { offset, .. })
            if offset < length || offset > length && item.guard == Guard::AtEnd =>
        {
            let why = format!("a write at byte {offset}, but the chunk has {length} bytes");
            refused(StatusCode::NotAtEnd, why)
        }
        (Guard::Until(seen), Update::Write { .. }) if existing.is_none() && seen.0 > 0 => {
            refused(StatusCode::ChunkChanged, "the chunk was removed".to_owned())
        }
        (Guard::Until(seen), _) if version > seen => {
            let why = format!("the chunk has version {version} by now, not {seen}");
            refused(StatusCode::ChunkChanged, why)
        }
        _ => Ok(()),
    }
}

/// The version that an update makes although the pending one could not be settled; `None`: the
/// update fails, too.
fn passes_over(update: Update, meta: &ChunkMeta, status: &Status) -> Option<Found> {
    let pending = meta.pending.as_ref().filter(|pending| pending.exists)?;
    let is_permanent = match status.code {
        StatusCode::NoSpace => status.outcome == Outcome::Refused,
        code => code == StatusCode::ChunkCorrupt,
    };
    (update == Update::Remove && is_permanent).then(|| after(pending.update_version))
}

fn after(version: ChunkVersion) -> Found {
    if version.0 >= VERSION_MAX {
        Found::VersionsExhausted
    } else {
        Found::Next(version.next())
    }
}

/// The result that the committed version stands for.
pub(crate) fn done(meta: &ChunkMeta) -> UpdateDone {
    UpdateDone {
        length: meta.length,
        commit_version: meta.commit_version,
        chain_version: meta.chain_version,
        checksum: meta.checksum,
    }
}

#[cfg(test)]
mod tests {
    use types::{
        checksum::Checksum,
        chunk::{ChunkId, PendingMeta, UpdateTag},
        id::{ChainId, ChannelId, ChannelSeq, ClientId, InodeId},
        version::ChainVersion,
    };

    use super::*;

    const CHAIN: ChainVersion = ChainVersion(3);
    const UPDATES: [Update; 4] = [
        Update::Write {
            offset: 0,
            length: 20,
        },
        Update::Extend { length: 20 },
        Update::Truncate { length: 5 },
        Update::Remove,
    ];

    fn tag(seq: u64) -> UpdateTag {
        UpdateTag {
            client: ClientId(1),
            channel: ChannelId(2),
            seq: ChannelSeq(seq),
        }
    }

    fn meta(pending: Option<(u32, bool)>) -> ChunkMeta {
        ChunkMeta {
            id: ChunkId {
                inode: InodeId(1),
                index: 0,
            },
            exists: true,
            length: 10,
            commit_version: ChunkVersion(5),
            chain_version: CHAIN,
            checksum: Checksum(77),
            tag: Some(tag(1)),
            pending: pending.map(|(version, exists)| PendingMeta {
                update_version: ChunkVersion(version),
                exists,
                length: 11,
                chain_version: CHAIN,
                checksum: Checksum(78),
                tag: Some(tag(2)),
            }),
        }
    }

    fn item(update: Update, tag: UpdateTag) -> UpdateItem {
        UpdateItem {
            chain: ChainId(1),
            chain_version: CHAIN,
            chunk: ChunkId {
                inode: InodeId(1),
                index: 0,
            },
            chunk_size: 1 << 20,
            update,
            payload: None,
            checksum: Checksum::default(),
            tag,
            guard: Guard::None,
            capability: None,
        }
    }

    fn find(update: Update, tag: UpdateTag, meta: Option<&ChunkMeta>) -> Found {
        super::find(&item(update, tag), meta)
    }

    fn guarded(guard: Guard, update: Update, meta: Option<ChunkMeta>) -> Result<(), StatusCode> {
        let item = UpdateItem {
            guard,
            ..item(update, tag(1))
        };
        check_guard(&item, meta.as_ref()).map_err(|status| status.code)
    }

    #[test]
    fn an_append_begins_exactly_at_the_end_of_its_chunk() {
        let at = |offset, meta| {
            let update = Update::Write { offset, length: 1 };
            assert_eq!(guarded(Guard::None, update, None), Ok(()));
            guarded(Guard::AtEnd, update, meta)
        };
        assert_eq!(at(0, None), Ok(()));
        assert_eq!(at(9, Some(meta(None))), Err(StatusCode::NotAtEnd));
        assert_eq!(at(10, Some(meta(None))), Ok(()));
        assert_eq!(at(11, Some(meta(None))), Err(StatusCode::NotAtEnd));
        assert_eq!(at(1, None), Err(StatusCode::NotAtEnd));
    }

    #[test]
    fn unwritten_bytes_may_lie_behind_a_gap() {
        let at = |offset| {
            let update = Update::Write { offset, length: 1 };
            guarded(Guard::Unwritten, update, Some(meta(None)))
        };
        assert_eq!(
            [at(9), at(10), at(11)],
            [Err(StatusCode::NotAtEnd), Ok(()), Ok(())]
        );
    }

    #[test]
    fn a_truncate_for_one_version_ends_it_even_if_it_cuts_nothing() {
        let item = UpdateItem {
            guard: Guard::Until(meta(None).commit_version),
            ..item(Update::Truncate { length: 50 }, tag(3))
        };
        let found = super::find(&item, Some(&meta(None)));
        assert_eq!(found, Found::Next(ChunkVersion(6)));
    }

    #[test]
    fn a_write_for_one_version_does_not_create_its_chunk() {
        let guard = Guard::Until(meta(None).commit_version);
        let update = Update::Write {
            offset: 0,
            length: 1,
        };
        assert_eq!(guarded(guard, update, Some(meta(None))), Ok(()));
        assert_eq!(guarded(guard, update, None), Err(StatusCode::ChunkChanged));
    }

    #[test]
    fn a_removal_can_be_meant_for_one_version_only() {
        let until = |version, meta| {
            let guard = Guard::Until(ChunkVersion(version));
            guarded(guard, Update::Remove, meta)
        };
        let there = meta(None).commit_version.0;
        assert_eq!(until(there, Some(meta(None))), Ok(()));
        let older = until(there - 1, Some(meta(None)));
        assert_eq!(older, Err(StatusCode::ChunkChanged));
        assert_eq!(until(0, None), Ok(()));
    }

    #[test]
    fn the_next_version_follows_the_commit_version_and_the_floor() {
        for update in UPDATES {
            assert_eq!(
                find(update, tag(3), Some(&meta(None))),
                Found::Next(ChunkVersion(6))
            );
        }
        let floor = ChunkMeta {
            exists: false,
            length: 0,
            ..meta(None)
        };
        assert_eq!(
            find(UPDATES[0], tag(3), Some(&floor)),
            Found::Next(ChunkVersion(6))
        );
        assert_eq!(find(UPDATES[0], tag(3), None), Found::Next(ChunkVersion(1)));
    }

    #[test]
    fn a_pending_version_is_settled_before_another_takes_its_number() {
        for pending_exists in [true, false] {
            let meta = meta(Some((6, pending_exists)));
            for update in UPDATES {
                let found = find(update, tag(3), Some(&meta));
                assert_eq!(found, Found::Pending, "{update:?}");
            }
        }
    }

    #[test]
    fn only_a_removal_passes_over_what_cannot_be_settled() {
        for update in UPDATES {
            let full = Status::new(StatusCode::NoSpace, "full");
            let damaged = Status::new(StatusCode::ChunkCorrupt, "damaged");
            for status in [full.clone().refused(), damaged] {
                let over = (update == Update::Remove).then_some(Found::Next(ChunkVersion(7)));
                assert_eq!(passes_over(update, &meta(Some((6, true))), &status), over);
                assert_eq!(passes_over(update, &meta(Some((6, false))), &status), None);
            }
            let silent = Status::new(StatusCode::DeadlineExceeded, "silent");
            for status in [full, silent] {
                assert_eq!(passes_over(update, &meta(Some((6, true))), &status), None);
            }
        }
    }

    #[test]
    fn a_retry_of_what_is_committed_is_answered_from_the_record() {
        for pending in [None, Some((6, true))] {
            let meta = meta(pending);
            for update in UPDATES {
                assert_eq!(find(update, tag(1), Some(&meta)), Found::Done(done(&meta)));
            }
        }
    }

    #[test]
    fn what_changes_nothing_makes_no_version() {
        let there = meta(None);
        let floor = ChunkMeta {
            exists: false,
            length: 0,
            ..meta(None)
        };
        let idle = [
            (Update::Extend { length: 10 }, &there),
            (Update::Truncate { length: 10 }, &there),
            (Update::Truncate { length: 5 }, &floor),
            (Update::Remove, &floor),
        ];
        for (update, meta) in idle {
            assert_eq!(find(update, tag(3), Some(meta)), Found::Done(done(meta)));
        }
        for update in [Update::Remove, Update::Truncate { length: 5 }] {
            assert!(matches!(find(update, tag(3), None), Found::Done(_)));
        }
        assert_eq!(
            find(Update::Extend { length: 4 }, tag(3), Some(&floor)),
            Found::Next(ChunkVersion(6))
        );
    }

    #[test]
    fn versions_never_wrap() {
        let old = ChunkMeta {
            commit_version: ChunkVersion(u32::MAX - 1),
            ..meta(None)
        };
        assert_eq!(
            find(UPDATES[0], tag(3), Some(&old)),
            Found::VersionsExhausted
        );
    }

    #[test]
    fn ranges_and_payloads_are_checked() {
        let size = CHUNK_SIZE_MIN;
        let write = |offset, length| Update::Write { offset, length };
        assert!(check_update(write(0, size), size, Some(size as usize)).is_ok());
        assert!(check_update(Update::Remove, size, None).is_ok());
        let code = |update, payload| check_update(update, size, payload).unwrap_err().code;
        assert_eq!(
            code(write(1, size), Some(size as usize)),
            StatusCode::OutOfRange
        );
        assert_eq!(code(write(u32::MAX, 4), Some(4)), StatusCode::OutOfRange);
        assert_eq!(code(write(0, 4), Some(5)), StatusCode::InvalidArgument);
        assert_eq!(code(write(0, 4), None), StatusCode::InvalidArgument);
        assert_eq!(
            code(Update::Extend { length: size + 1 }, None),
            StatusCode::OutOfRange
        );
        for wrong in [0, 1000, size * 3, CHUNK_SIZE_MAX * 2] {
            assert!(check_update(Update::Remove, wrong, None).is_err());
        }
    }

    /// Every update, with every pending version, every way to settle it, and every record found
    /// afterwards: what the head does never takes the number of a pending version, and it refuses
    /// an update only when no attempt of it is pending.
    #[test]
    fn no_update_takes_the_number_of_a_version_that_may_be_committed_elsewhere() {
        let full = || Status::new(StatusCode::NoSpace, "full");
        let failures = [
            full().refused(),
            full(),
            Status::new(StatusCode::ChunkCorrupt, "damaged"),
            Status::new(StatusCode::DeadlineExceeded, "silent"),
        ];
        for update in UPDATES {
            for pending_exists in [true, false] {
                // The pending version is that of tag 2.
                for own in [true, false] {
                    let item = item(update, tag(if own { 2 } else { 3 }));
                    let before = meta(Some((6, pending_exists)));
                    let mut at_head = AtHead::new(&item);
                    let next = at_head.looked(None, Some(&before));
                    assert_eq!(next, Next::Settle(before.clone()));
                    for failure in &failures {
                        let next = at_head.not_settled(&before, failure.clone());
                        let passes = update == Update::Remove
                            && pending_exists
                            && *failure != full()
                            && failure.code != StatusCode::DeadlineExceeded;
                        let expected = match (passes, own) {
                            (true, _) => Next::Make {
                                version: ChunkVersion(7),
                                had_pending: true,
                            },
                            (false, true) => Next::Fail(failure.clone().unknown()),
                            (false, false) => Next::Fail(failure.clone()),
                        };
                        assert_eq!(next, expected, "{update:?} {failure}");
                    }
                    let settled = ChunkMeta {
                        exists: pending_exists,
                        length: if pending_exists { 11 } else { 0 },
                        commit_version: ChunkVersion(6),
                        tag: Some(tag(2)),
                        ..meta(None)
                    };
                    match at_head.clone().looked(None, Some(&settled)) {
                        Next::Answer(found) => assert_eq!(found, done(&settled)),
                        Next::Make {
                            version,
                            had_pending,
                        } => {
                            assert!(!own && !had_pending);
                            assert_eq!(version, ChunkVersion(7));
                        }
                        other => panic!("{other:?}"),
                    }
                    // Only a bug leaves something pending again: the update does not run.
                    let again = at_head.looked(None, Some(&before));
                    assert!(
                        matches!(again, Next::Fail(status) if status.outcome == Outcome::Unknown)
                    );
                }
            }
        }
    }
}
