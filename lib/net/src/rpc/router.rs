//! Typed dispatch: a handler per method.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, LazyLock},
};

use common::buf::BufPool;
use futures::future::{BoxFuture, FutureExt};
use types::{
    access::Roles,
    envelope::encode_reply,
    release::RELEASE,
    rpc::{BulkIndex, Rpc, Service},
    status::{Status, StatusCode},
};

use super::{
    probe::{self, Fill, Release, Take},
    server::{Handler, Incoming},
};

/// Unused memory that is kept for measurements of the network.
const PROBE_POOL_BYTES: usize = 16 * probe::BYTES;

type Run = dyn Fn(Arc<Incoming>) -> BoxFuture<'static, Result<Vec<u8>, Status>> + Send + Sync;

struct Route {
    name: &'static str,
    callers: Roles,
    run: Box<Run>,
}

/// Methods and their handlers. A method without one is answered Unsupported.
#[derive(Default)]
pub struct Router {
    routes: BTreeMap<(Service, u16), Route>,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.routes.values().map(|route| route.name);
        f.debug_list().entries(names).finish()
    }
}

impl Router {
    /// A router without methods.
    pub fn new() -> Self {
        Self::default()
    }

    fn for_measurements() -> Self {
        let pool = BufPool::new(PROBE_POOL_BYTES);
        Self::default()
            .on::<Fill, _, _>(move |(), incoming| probe::fill(pool.clone(), incoming))
            .on::<Take, _, _>(|(), incoming| probe::take(incoming))
            .on::<Release, _, _>(|(), _| std::future::ready(Ok(RELEASE.to_owned())))
    }

    fn route(&self, service: Service, method: u16) -> Option<&Route> {
        /// Every server answers measurements of the network.
        static PROBE: LazyLock<Router> = LazyLock::new(Router::for_measurements);
        let key = (service, method);
        self.routes.get(&key).or_else(|| PROBE.routes.get(&key))
    }

    /// Adds the handler of a method.
    ///
    /// # Panics
    /// When the method has one already: a bug in start-up.
    #[must_use]
    pub fn on<M, F, Fut>(self, handler: F) -> Self
    where
        M: Rpc,
        F: Fn(M::Request, Arc<Incoming>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<M::Response, Status>> + Send + 'static,
    {
        self.on_encoded::<M, _, _>(move |request, incoming| {
            let answer = handler(request, incoming);
            async move { Ok(encode_reply(&answer.await?, None)) }
        })
    }

    /// Like `on`, for a handler that encodes its reply with `envelope::encode_reply`, so that it can add `ReplyFields`.
    ///
    /// # Panics
    /// When the method has a handler already: a bug in start-up.
    #[must_use]
    pub fn on_encoded<M, F, Fut>(mut self, handler: F) -> Self
    where
        M: Rpc,
        F: Fn(M::Request, Arc<Incoming>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<u8>, Status>> + Send + 'static,
    {
        let run = move |incoming: Arc<Incoming>| {
            // Long polls would keep the payload in memory.
            if M::SERVICE == Service::Mgmtd && incoming.source_length(BulkIndex(0)).is_some() {
                let refusal = Status::new(
                    StatusCode::InvalidArgument,
                    "requests to managers have no payload",
                );
                return std::future::ready(Err(refusal)).boxed();
            }
            let answer = incoming
                .decode::<M>()
                .map(|request| handler(request, incoming.clone()));
            async move { answer?.await }.boxed()
        };
        let route = Route {
            name: M::NAME,
            callers: M::CALLERS,
            run: Box::new(run),
        };
        let old = self.routes.insert((M::SERVICE, M::METHOD), route);
        assert!(old.is_none(), "{} has two handlers", M::NAME);
        self
    }

    /// Adds all methods of another router.
    ///
    /// # Panics
    /// When a method has a handler in both: a bug in start-up.
    #[must_use]
    pub fn merge(mut self, other: Router) -> Self {
        for (key, route) in other.routes {
            let name = route.name;
            let old = self.routes.insert(key, route);
            assert!(old.is_none(), "{name} has two handlers");
        }
        self
    }
}

impl Handler for Router {
    /// Not `async`, so that it needs no box of its own.
    fn handle<'a: 'b, 'b>(&'a self, request: Incoming) -> BoxFuture<'b, Result<Vec<u8>, Status>> {
        match self.route(request.service, request.method) {
            Some(route) => (route.run)(Arc::new(request)),
            None => std::future::ready(Err(Status::new(
                StatusCode::Unsupported,
                format!(
                    "method {} of service {:?} is not served here",
                    request.method, request.service
                ),
            )))
            .boxed(),
        }
    }

    fn method_name(&self, service: Service, method: u16) -> Option<&'static str> {
        self.route(service, method).map(|route| route.name)
    }

    fn callers(&self, service: Service, method: u16) -> Option<Roles> {
        self.route(service, method).map(|route| route.callers)
    }
}
