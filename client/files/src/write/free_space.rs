//! Whether written data will find space on the chains. If that is not certain, programs wait for
//! the chains with each write, so that write(2) returns the error: many programs look at no other
//! (protocol B6).

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use types::{
    id::ChainId,
    rpc::meta::StatFs,
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{context::Context, tables::open_file::OpenFile};

/// An answer of the metadata server is used for this long. Another client may use up the space in
/// that time.
const FRESH: Duration = Duration::from_secs(5);
/// An answer that a chain is full is used for this long.
const FRESH_IF_FULL: Duration = Duration::from_secs(1);
/// How long a write waits for such an answer. Without one, the last one is used.
const ASK_LIMIT: Duration = Duration::from_secs(1);

/// What this client has last learned about the free space of the chains.
#[derive(Debug, Default)]
pub(crate) struct FreeSpace {
    known: Mutex<Known>,
    /// Locked during a request.
    asking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    asked: Option<Instant>,
    /// Chains that may soon refuse new chunks.
    full: BTreeSet<ChainId>,
    /// Chains that have refused data, and have taken no new chunk since. They may have less space
    /// than the servers know.
    refused: BTreeSet<ChainId>,
}

/// What is known of the space for some data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Enough,
    /// There may be none.
    Short,
    /// A metadata server has to be asked.
    Unknown,
}

impl Known {
    fn space(&self, now: Instant, chains: impl FnOnce() -> BTreeSet<ChainId>) -> Space {
        let age = self.asked.map(|asked| now.saturating_duration_since(asked));
        let Some(age) = age.filter(|age| *age < FRESH) else {
            return Space::Unknown;
        };
        if self.full.is_empty() && self.refused.is_empty() {
            return Space::Enough;
        }
        let chains = chains();
        let is_short = !chains.is_disjoint(&self.full) || !chains.is_disjoint(&self.refused);
        match is_short {
            true if age >= FRESH_IF_FULL => Space::Unknown,
            true => Space::Short,
            false => Space::Enough,
        }
    }
}

/// Finds out whether a write will find space, and may therefore be buffered.
#[derive(Debug)]
pub(crate) struct SpaceCheck {
    ctx: Arc<Context>,
    space: FreeSpace,
}

impl SpaceCheck {
    pub(crate) fn new(ctx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            space: FreeSpace::default(),
        })
    }

    /// What is known of the space for a range of a file. Sends no request.
    pub(crate) fn known_space(&self, file: &OpenFile, range: &Range<u64>) -> Space {
        let known = self.space.known.lock();
        known.space(self.ctx.env().now(), || {
            self.ctx.chains_of(&file.layout, range)
        })
    }

    /// Whether a range of a file certainly has space.
    pub(crate) async fn has_space(&self, file: &OpenFile, range: &Range<u64>) -> bool {
        if self.known_space(file, range) == Space::Unknown {
            let _asking = self.space.asking.lock().await;
            if self.known_space(file, range) == Space::Unknown {
                self.ask_for_space().await;
            }
        }
        self.known_space(file, range) == Space::Enough
    }

    /// Asks for the free space. If there is no answer, the last one stays valid.
    pub(crate) async fn ask_for_space(&self) {
        let asked = self.ctx.env().now();
        let identity = Identity::of_client();
        let answer = self
            .ctx
            .env()
            .timeout(ASK_LIMIT, self.ctx.ask::<StatFs>(&identity, &()))
            .await;
        let mut known = self.space.known.lock();
        known.asked = Some(asked.max(self.ctx.env().now()));
        match answer {
            Ok(Ok(space)) => {
                known.full = space.full_chains.into_iter().collect();
            }
            Ok(Err(status)) => tracing::debug!(%status, "cannot ask for the free space"),
            Err(_) => tracing::debug!("no answer about the free space"),
        }
    }

    /// Notes the result of a write to a range of a file that was `length` bytes long.
    pub(crate) fn note_space(
        &self,
        file: &OpenFile,
        range: &Range<u64>,
        length: u64,
        written: Result<(), &Status>,
    ) {
        match written {
            Err(status) if status.code == StatusCode::NoSpace => {
                let chains = self.ctx.chains_of(&file.layout, range);
                self.space.known.lock().refused.extend(chains);
            }
            // Only a new chunk proves that there is space.
            Ok(()) if range.end > length.next_multiple_of(u64::from(file.layout.chunk_size)) => {
                let mut known = self.space.known.lock();
                if !known.refused.is_empty() {
                    let chains = self.ctx.chains_of(&file.layout, range);
                    known.refused.retain(|chain| !chains.contains(chain));
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    #[test]
    fn data_is_buffered_only_where_a_recent_answer_shows_space() {
        let now = Env::real().now();
        let mut known = Known::default();
        let chains = || BTreeSet::from([ChainId(1), ChainId(2)]);
        assert_eq!(known.space(now, chains), Space::Unknown);
        known.asked = Some(now);
        assert_eq!(known.space(now, chains), Space::Enough);
        assert_eq!(known.space(now + FRESH, chains), Space::Unknown);
        known.full.insert(ChainId(3));
        assert_eq!(known.space(now + FRESH_IF_FULL, chains), Space::Enough);
        for set in [&mut known.full, &mut known.refused] {
            set.insert(ChainId(2));
        }
        assert_eq!(known.space(now, chains), Space::Short);
        assert_eq!(known.space(now + FRESH_IF_FULL, chains), Space::Unknown);
        known.full.clear();
        assert_eq!(known.space(now, chains), Space::Short);
    }
}
