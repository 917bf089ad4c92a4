//! The ids of requests to the metadata servers (protocol N2). Each request has a channel of its own
//! until it ends.
//!
//! Servers store one answer for each channel, so the channel that was used last is used again
//! first, which keeps their number small. Unlike a channel for chunks, a channel whose last request
//! got no answer may be used again: a late copy of that request has a lower number.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use common::sync::Mutex;
use handover::{Counter, Handover};
use types::{
    id::{ChannelId, RequestId},
    status::{Status, StatusCode},
};

/// Creates ids.
#[derive(Debug, Default)]
pub(crate) struct RequestIds {
    channels: Mutex<IdChannels>,
    handover: Handover,
    /// Channels whose last answers a repeated operation may need.
    reserved: BTreeSet<ChannelId>,
}

#[derive(Debug, Default)]
struct IdChannels {
    /// The last number that was used.
    number: u64,
    /// Channels without a request. The last one is used next.
    idle: Vec<ChannelId>,
    /// All channels below this one have been used.
    used: u16,
}

/// The id of a request that is under way, or whose answer may still be needed.
#[derive(Debug)]
pub(crate) struct RequestSlot {
    ids: Arc<RequestIds>,
    pub(crate) id: RequestId,
}

impl RequestIds {
    /// Continues the numbers of the previous process, which has used the ids `used` for operations
    /// that may be repeated.
    pub(crate) fn new(handover: &Handover, used: &[RequestId]) -> Self {
        let last = handover.counter(Counter::MetaRequest);
        let channels = IdChannels {
            number: last.map_or(0, |last| last.load(Ordering::Relaxed)),
            ..IdChannels::default()
        };
        Self {
            channels: Mutex::new(channels),
            handover: handover.clone(),
            reserved: used.iter().map(|id| id.channel()).collect(),
        }
    }

    /// The id of a request that is sent again.
    pub(crate) fn again(self: &Arc<Self>, id: RequestId) -> RequestSlot {
        RequestSlot {
            ids: self.clone(),
            id,
        }
    }

    /// The id of a new request.
    pub(crate) fn take(self: &Arc<Self>) -> Result<RequestSlot, Status> {
        let mut state = self.channels.lock();
        let channel = loop {
            if let Some(channel) = state.idle.pop() {
                break channel;
            }
            let fresh = ChannelId(state.used);
            state.used = state.used.checked_add(1).ok_or_else(too_many)?;
            if !self.reserved.contains(&fresh) {
                break fresh;
            }
        };
        state.number += 1;
        if let Some(last) = self.handover.counter(Counter::MetaRequest) {
            last.store(state.number, Ordering::Relaxed);
        }
        Ok(RequestSlot {
            ids: self.clone(),
            id: RequestId::new(channel, state.number),
        })
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        let mut channels = self.ids.channels.lock();
        channels.idle.push(self.id.channel());
    }
}

fn too_many() -> Status {
    let reason = format!("{} requests for metadata are under way", u16::MAX);
    Status::new(StatusCode::Overloaded, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_has_one_request_and_its_ids_rise() {
        let ids = Arc::new(RequestIds::default());
        let (first, second) = (ids.take().unwrap(), ids.take().unwrap());
        assert_eq!(first.id, RequestId::new(ChannelId(0), 1));
        assert_eq!(second.id, RequestId::new(ChannelId(1), 2));
        let before = first.id;
        drop(first);
        let third = ids.take().unwrap();
        assert_eq!(third.id, RequestId::new(ChannelId(0), 3));
        assert!(third.id > before);
    }

    #[test]
    fn more_requests_than_channels_are_refused() {
        let ids = Arc::new(RequestIds::default());
        let mut leases: Vec<_> = (0..u16::MAX).map(|_| ids.take().unwrap()).collect();
        let refused = ids.take().map(|lease| lease.id);
        assert_eq!(refused.unwrap_err().code, StatusCode::Overloaded);
        leases.pop();
        assert!(ids.take().is_ok());
    }
}
