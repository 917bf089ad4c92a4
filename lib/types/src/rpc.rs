//! The requests and replies between processes. There is one file per service. Each method is a type
//! that implements `Rpc`, so clients and servers always use the same types.
//!
//! Bodies are encoded with postcard. A message grows by an extension; any other change needs a new
//! version of the wire protocol (protocol OP20, OP30). A body contains no bulk data: it refers to
//! buffers by `BulkIndex`, and the transport moves them (protocol section 10).

pub mod access;
pub mod backup;
pub mod callers;
pub mod meta;
pub mod mgmtd;
pub mod mover;
pub mod operator;
pub mod storage;

use std::sync::Arc;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    access::Roles,
    envelope::RequestFields,
    grant::Grant,
    id::{ClientId, RequestId},
    namespace::user::Identity,
};

/// The services. The numbers are used on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum Service {
    /// The cluster manager.
    Mgmtd = 1,
    /// The metadata server.
    Meta = 2,
    /// The storage node.
    Storage = 3,
    /// Messages between the members of the manager group.
    Raft = 4,
    /// Used by the conformance suite of the transports.
    Test = 5,
    /// The mover.
    Mover = 6,
}

impl Service {
    /// The service with this number.
    pub fn from_number(number: u16) -> Option<Self> {
        [
            Self::Mgmtd,
            Self::Meta,
            Self::Storage,
            Self::Raft,
            Self::Test,
            Self::Mover,
        ]
        .into_iter()
        .find(|service| *service as u16 == number)
    }
}

/// One method of a service.
pub trait Rpc: Send + Sync + 'static {
    /// The service it belongs to.
    const SERVICE: Service;
    /// Its number within the service; never reused.
    const METHOD: u16;
    /// Its name in logs and metrics, `service.method`.
    const NAME: &'static str;
    /// The roles that may call it in a protected cluster.
    const CALLERS: Roles;
    /// The type of the request.
    type Request: Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The type of the reply to a successful request. Failures are returned as `Status`.
    type Response: Serialize + DeserializeOwned + Send + Sync + 'static;
}

/// Who sent a request. It is the envelope of every request (protocol R4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The client process.
    pub client: ClientId,
    /// The id of the request. Retries have the same one.
    pub request: RequestId,
    /// The user on whose behalf the request is sent.
    pub identity: Identity,
    /// The grant of the client's key, if it has one. It is never sent: the server sets it, and
    /// applies it to `identity` (protocol AU8).
    #[serde(skip)]
    pub grant: Option<Arc<Grant>>,
    /// What else the server has to know about the request.
    pub fields: RequestFields,
}

/// Refers to a buffer that belongs to a request: the n-th source (data sent to the server) or the
/// n-th destination (data that the server writes to the client's memory). Sources and destinations
/// are numbered separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BulkIndex(pub u16);

/// What is known about a method without its types.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    /// `Rpc::SERVICE`
    pub service: Service,
    /// `Rpc::METHOD`
    pub number: u16,
    /// `Rpc::NAME`
    pub name: &'static str,
    /// `Rpc::CALLERS`
    pub callers: Roles,
}

/// All methods that processes call, except the messages between managers.
pub fn all_methods() -> impl Iterator<Item = &'static Method> {
    let services = [
        mgmtd::METHODS,
        meta::METHODS,
        storage::METHODS,
        mover::METHODS,
    ];
    services.into_iter().flatten()
}

macro_rules! methods {
    ($service:ident: $($(#[$doc:meta])* $name:ident = $number:literal, $label:literal, $request:ty => $response:ty, by $callers:expr;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug)]
        pub enum $name {}

        impl $crate::rpc::Rpc for $name {
            const SERVICE: $crate::rpc::Service = $crate::rpc::Service::$service;
            const METHOD: u16 = $number;
            const NAME: &'static str = $label;
            const CALLERS: $crate::access::Roles = $callers;
            type Request = $request;
            type Response = $response;
        }
    )*

        /// The methods of this service.
        pub(crate) const METHODS: &[$crate::rpc::Method] = &[$($crate::rpc::Method {
            service: $crate::rpc::Service::$service,
            number: $number,
            name: $label,
            callers: $callers,
        },)*];
    };
}
pub(crate) use methods;
