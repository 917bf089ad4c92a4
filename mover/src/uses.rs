//! Counts what each data set costs, which of its directories are in use, and whether its fetches
//! fail (protocol DS11 and DS19). The metadata servers keep all this.

use std::collections::{BTreeMap, BTreeSet};

use common::sync::Mutex;
use types::{
    data_set::{DataSetUse, directory_of},
    id::InodeId,
    rpc::meta::{CacheUse, CountUse, CountUseRequest, DataSetChange, NoteUses, USES_MAX},
};

use crate::{duty::Duty, metrics};

/// The costs, uses and failures of data sets that this mover has to report.
#[derive(Debug, Default)]
pub(crate) struct Uses {
    new: Mutex<Unreported>,
    /// Whether the last report of this mover about a data set was a failure.
    failing: Mutex<BTreeMap<InodeId, bool>>,
}

#[derive(Debug, Default)]
struct Unreported {
    sums: BTreeMap<InodeId, DataSetUse>,
    /// One file of each directory that was used.
    used: BTreeMap<(InodeId, String), InodeId>,
    /// The last failure of a fetch. `None` if all have succeeded.
    fetched: BTreeMap<InodeId, Option<String>>,
    /// The data sets with a success after that failure. The next report has it.
    recovered: BTreeSet<InodeId>,
}

impl Uses {
    pub(crate) fn count(&self, set: InodeId, add: impl FnOnce(&mut DataSetUse)) {
        add(self.new.lock().sums.entry(set).or_default());
    }

    /// Counts bytes that were stored, or removed if the number is negative.
    pub(crate) fn count_stored(&self, set: InodeId, bytes: i64) {
        self.count(set, |uses| {
            uses.stored_bytes = uses.stored_bytes.wrapping_add_signed(bytes)
        });
    }

    /// A chunk of the file is wanted.
    pub(crate) fn note_use(&self, set: InodeId, key: &str, file: InodeId) {
        let directory = (set, directory_of(key).to_owned());
        self.new.lock().used.insert(directory, file);
    }

    /// A fetch has succeeded.
    pub(crate) fn note_success(&self, set: InodeId) {
        let mut new = self.new.lock();
        if new.fetched.entry(set).or_default().is_some() {
            new.recovered.insert(set);
        }
    }

    /// A program gets an error, or has been waiting for a while.
    pub(crate) fn note_failure(&self, set: InodeId, failure: String) {
        let mut new = self.new.lock();
        new.fetched.insert(set, Some(failure));
        new.recovered.remove(&set);
    }

    fn take(&self) -> Unreported {
        let mut new = self.new.lock();
        let taken = std::mem::take(&mut *new);
        new.fetched
            .extend(taken.recovered.iter().map(|set| (*set, None)));
        taken
    }

    /// Reports everything to a metadata server. What cannot be reported is lost after a minute.
    pub(crate) async fn report(&self, duty: &Duty) {
        let new = self.take();
        let mut results = Vec::new();
        let used = Vec::from_iter(
            new.used
                .into_values()
                .map(|file| (file, CacheUse::default())),
        );
        for files in used.chunks(USES_MAX) {
            results.push(duty.ask::<NoteUses>(&files.to_vec()).await);
        }
        for (data_set, added) in new.sums {
            metrics::used(&added);
            results.push(
                duty.ask::<CountUse>(&CountUseRequest { data_set, added })
                    .await,
            );
        }
        for (set, failure) in new.fetched {
            // A mover that works does not hide the failures of another one.
            let was_failing = self.failing.lock().insert(set, failure.is_some());
            if failure.is_some() || was_failing != Some(false) {
                results.push(
                    duty.change(set, DataSetChange::FetchFailed(failure))
                        .await
                        .map(drop),
                );
            }
        }
        if let Some(status) = results.into_iter().find_map(Result::err) {
            tracing::info!(%status, "cannot report what was counted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_success_just_after_a_failure_is_reported_too() {
        let (uses, set) = (Uses::default(), InodeId(7));
        uses.note_failure(set, "403".to_owned());
        uses.note_success(set);
        let reports = [(); 3].map(|()| uses.take().fetched.remove(&set));
        assert_eq!(reports, [Some(Some("403".to_owned())), Some(None), None]);
    }
}
