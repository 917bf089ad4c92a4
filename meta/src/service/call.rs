//! Hides the type of an operation from the code that runs it and answers its request.
//!
//! `Typed` is compiled for each of about ninety operations, so it only converts. All decisions are
//! made by code that takes a `dyn Call`, and that is compiled once.

use common::sync::Mutex;
use futures::future::BoxFuture;
use kv::Transaction;
use types::{
    envelope::{ReplyFields, encode_reply},
    inode::Inode,
    lease::Fact,
    rpc::meta::Hold,
};

use crate::{
    error::MetaError,
    leases::Reading,
    operation::{
        self, Context, Operation,
        executor::{Attempt, keep_result},
    },
};

const HAS_RESPONSE: &str = "only a run with a response is committed";

/// What `Operation` says about a request before it runs.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Plan<'a> {
    /// The number of the method, if the result of the request is stored.
    pub(super) recorded_as: Option<u16>,
    pub(super) makes_inode: bool,
    pub(super) tells_caller: bool,
    pub(super) is_read: bool,
    pub(super) opens_for_writing: bool,
    pub(super) reading: Reading,
    pub(super) hold: Option<&'a Hold>,
}

/// A request of any operation, and its response. `Operation` explains the methods. Those that take
/// `&mut self` use the response, so they may be called only after a commit.
pub(super) trait Call: Attempt + Send {
    fn plan(&self) -> Plan<'_>;
    fn missing(&self, error: &MetaError) -> Option<Fact>;
    fn seen(&mut self) -> Vec<Fact>;
    fn files(&mut self) -> Vec<&Inode>;
    fn drop_attributes(&mut self);
    fn encode_reply(&mut self, fields: &ReplyFields) -> Vec<u8>;
}

/// A request of the operation `M`, and the response of its last successful run.
pub(super) struct Typed<'a, M: Operation> {
    request: &'a M::Request,
    response: Mutex<Option<M::Response>>,
}

impl<'a, M: Operation> Typed<'a, M> {
    pub(super) fn new(request: &'a M::Request) -> Self {
        Self {
            request,
            response: Mutex::new(None),
        }
    }

    pub(super) fn into_response(self) -> M::Response {
        self.response.into_inner().expect(HAS_RESPONSE)
    }

    fn response(&mut self) -> &mut M::Response {
        self.response.get_mut().as_mut().expect(HAS_RESPONSE)
    }
}

impl<M: Operation> Attempt for Typed<'_, M> {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        keep_result(
            operation::attempt::<M>(txn, ctx, self.request),
            &self.response,
        )
    }
}

impl<M: Operation> Call for Typed<'_, M> {
    fn plan(&self) -> Plan<'_> {
        Plan {
            recorded_as: operation::recorded_as::<M>(self.request),
            makes_inode: M::MAKES_INODE,
            tells_caller: M::TELLS_CALLER,
            is_read: M::is_read(self.request),
            opens_for_writing: M::opens_for_writing(self.request),
            reading: M::READING,
            hold: M::hold(self.request),
        }
    }

    fn missing(&self, error: &MetaError) -> Option<Fact> {
        M::missing(self.request, error)
    }

    fn seen(&mut self) -> Vec<Fact> {
        M::seen(self.request, self.response())
    }

    fn files(&mut self) -> Vec<&Inode> {
        M::files(self.response())
    }

    fn drop_attributes(&mut self) {
        M::drop_attributes(self.response());
    }

    fn encode_reply(&mut self, fields: &ReplyFields) -> Vec<u8> {
        encode_reply(&*self.response(), Some(fields))
    }
}
