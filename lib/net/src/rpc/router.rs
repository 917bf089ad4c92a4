//! Typed dispatch: a handler per method.
//!
//! The generic code here is compiled for each method, so it only decodes and encodes.

use std::{
    fmt,
    sync::{Arc, LazyLock},
};

use common::{buf::BufPool, env::pin_with};
use futures::future::{BoxFuture, FutureExt};
use rustc_hash::FxHashMap;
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

/// A handler that is running. Its result is the encoded reply.
type Answer = BoxFuture<'static, Result<Vec<u8>, Status>>;

/// Decodes a request, and calls its handler.
type Run = dyn Fn(Arc<Incoming>) -> Result<Answer, Status> + Send + Sync;

struct Route {
    name: &'static str,
    callers: Roles,
    run: Box<Run>,
}

/// Methods and their handlers. A method without one is answered Unsupported.
///
/// Each call of a handler gets a clone of the state `S`, which is usually an `Arc`.
#[derive(Default)]
pub struct Router<S = ()> {
    state: S,
    routes: FxHashMap<(Service, u16), Route>,
}

impl<S> fmt::Debug for Router<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.routes.values().map(|route| route.name);
        f.debug_list().entries(names).finish()
    }
}

impl Router {
    /// A router without methods and without state.
    pub fn new() -> Self {
        Self::default()
    }
}

/// Every server answers measurements of the network.
static PROBE: LazyLock<Router<BufPool>> = LazyLock::new(|| {
    Router::with_state(&BufPool::new(PROBE_POOL_BYTES))
        .on::<Fill, _>(|pool, (), incoming| probe::fill(pool, incoming))
        .on::<Take, _>(|_, (), incoming| probe::take(&incoming))
        .on::<probe::Echo, _>(|_, bytes, _| probe::echo(bytes))
        .on::<probe::CheckPath, _>(|_, bytes, _| probe::echo(bytes))
        .on::<probe::HasEvicted, _>(async |_, clients, incoming| Ok(incoming.has_evicted(&clients)))
        .on::<Release, _>(async |_, (), _| Ok(RELEASE.to_owned()))
});

impl<S: Clone + Send + Sync + 'static> Router<S> {
    /// A router without methods, whose handlers will get `state`.
    pub fn with_state(state: &S) -> Self {
        Self {
            state: state.clone(),
            routes: FxHashMap::default(),
        }
    }

    /// Adds the handler of a method.
    ///
    /// # Panics
    /// When the method has one already: a bug in start-up.
    #[must_use]
    pub fn on<M, Fut>(
        self,
        handler: impl Fn(S, M::Request, Arc<Incoming>) -> Fut + Send + Sync + 'static,
    ) -> Self
    where
        M: Rpc,
        Fut: Future<Output = Result<M::Response, Status>> + Send + 'static,
    {
        self.on_encoded::<M, _>(move |state, request, incoming| {
            handler(state, request, incoming).map(|answer| Ok(encode_reply(&answer?, None)))
        })
    }

    /// Adds a handler that encodes its reply with `envelope::encode_reply`, so that it can add
    /// `ReplyFields`.
    ///
    /// # Panics
    /// When the method has a handler already: a bug in start-up.
    #[must_use]
    pub fn on_encoded<M, Fut>(
        self,
        handler: impl Fn(S, M::Request, Arc<Incoming>) -> Fut + Send + Sync + 'static,
    ) -> Self
    where
        M: Rpc,
        Fut: Future<Output = Result<Vec<u8>, Status>> + Send + 'static,
    {
        let state = self.state.clone();
        let run = move |incoming: Arc<Incoming>| {
            let request = incoming.decode::<M>()?;
            let state = state.clone();
            Ok(pin_with(|| handler(state, request, incoming)) as Answer)
        };
        let route = Route {
            name: M::NAME,
            callers: M::CALLERS,
            run: Box::new(run),
        };
        self.with_route(M::SERVICE, M::METHOD, route)
    }

    /// Adds all methods of another router. Their handlers keep the state of that router.
    ///
    /// # Panics
    /// When a method has a handler in both: a bug in start-up.
    #[must_use]
    pub fn merge<T>(mut self, other: Router<T>) -> Self {
        for ((service, method), route) in Vec::from_iter(other.routes) {
            self = self.with_route(service, method, route);
        }
        self
    }

    fn with_route(mut self, service: Service, method: u16, route: Route) -> Self {
        let name = route.name;
        let old = self.routes.insert((service, method), route);
        assert!(old.is_none(), "{name} has two handlers");
        self
    }

    fn route(&self, service: Service, method: u16) -> Option<&Route> {
        let key = (service, method);
        self.routes.get(&key).or_else(|| PROBE.routes.get(&key))
    }

    fn start(&self, request: Incoming) -> Result<Answer, Status> {
        let Incoming {
            service, method, ..
        } = request;
        let Some(route) = self.route(service, method) else {
            let message = format!("method {method} of service {service:?} is not served here");
            return Err(Status::new(StatusCode::Unsupported, message));
        };
        // Long polls would keep the payload in memory.
        if service == Service::Mgmtd && request.source_length(BulkIndex(0)).is_some() {
            let message = "requests to managers have no payload";
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        (route.run)(Arc::new(request))
    }
}

impl<S: Clone + Send + Sync + 'static> Handler for Router<S> {
    /// Not `async`, so that it needs no box of its own.
    fn handle<'a: 'b, 'b>(&'a self, request: Incoming) -> BoxFuture<'b, Result<Vec<u8>, Status>> {
        self.start(request)
            .unwrap_or_else(|refusal| std::future::ready(Err(refusal)).boxed())
    }

    fn method_name(&self, service: Service, method: u16) -> Option<&'static str> {
        self.route(service, method).map(|route| route.name)
    }

    fn callers(&self, service: Service, method: u16) -> Option<Roles> {
        self.route(service, method).map(|route| route.callers)
    }
}
