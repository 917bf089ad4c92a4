//! The files and directories that programs have named as the sources of clones lately, each with a
//! secret (protocol HI4). The next process of a mount finds them, because it may have to repeat the
//! request that shows the secret.

use std::collections::VecDeque;

use common::sync::Mutex;
use handover::{Handover, HandoverRecord, Kind};
use types::id::InodeId;

/// So many secrets are kept. A program uses one at once.
const SOURCES_MAX: usize = 4096;

#[derive(Debug)]
struct Source {
    secret: u128,
    inode: InodeId,
    _kept: HandoverRecord,
}

/// The sources of clones, the newest one first.
#[derive(Debug)]
pub(crate) struct CloneSources {
    handover: Handover,
    sources: Mutex<VecDeque<Source>>,
}

impl CloneSources {
    pub(crate) fn new(handover: &Handover) -> Self {
        let found = handover.found::<(u128, InodeId)>(Kind::CloneSource);
        let sources = found.into_iter().rev().map(|it| Source {
            secret: it.content.0,
            inode: it.content.1,
            _kept: it.kept,
        });
        Self {
            handover: handover.clone(),
            sources: Mutex::new(sources.collect()),
        }
    }

    pub(crate) fn add(&self, secret: u128, inode: InodeId) {
        let mut sources = self.sources.lock();
        sources.truncate(SOURCES_MAX - 1);
        sources.push_front(Source {
            secret,
            inode,
            _kept: self.handover.keep(Kind::CloneSource, &(secret, inode)),
        });
    }

    pub(crate) fn get(&self, secret: u128) -> Option<InodeId> {
        let sources = self.sources.lock();
        let found = sources.iter().find(|it| it.secret == secret);
        found.map(|it| it.inode)
    }
}
