//! The operator of a protected cluster with files, and an attacker who has stolen keys of read-only
//! clients (protocol AU4, AU8, AU14).
//!
//! The attacker may read one file. During the faults, it tries to read another one, to change both,
//! and to call methods of other roles. The operator keeps removing its key and making a new one.
//! Each success of the attacker is a violation, and so is each answer to a key whose removal all
//! servers have confirmed.

use std::time::Duration;

use client::{Client, MetaClient};
use common::{buf::BufPool, env::Instant, shutdown::Shutdown};
use discovery::RoutingCache;
use futures::future::join_all;
use net::{Bulk, EncodedRequest, Endpoint};
use types::{
    access::Role,
    capability::{Capability, Rights},
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    envelope::RequestFields,
    grant::{Grant, Tree},
    id::{ChannelId, ChannelSeq, InodeId, ROOT_INODE, RequestId},
    node::NodeKind,
    rpc::{
        BulkIndex, Caller, Rpc,
        access::AddPrincipalRequest,
        all_methods,
        meta::{
            CapabilityRequest, Create, CreateRequest, CreateTree, GetAttr, GetCapability,
            InodeRequest, Mkdir, MkdirRequest,
        },
        mgmtd::{AddPrincipal, RemovePrincipal},
        storage::{
            Guard, ReadChunks, ReadItem, ReadMode, ReadRequest, UpdateChunks, UpdateItem,
            UpdateRequest,
        },
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{context::Context, keys, load};

/// How long the attacker waits for an answer.
const ANSWER_LIMIT: Duration = Duration::from_millis(300);
/// How long the operator does.
const OPERATOR_LIMIT: Duration = Duration::from_secs(10);

/// Attacks a protected cluster with stolen keys, which its operator keeps removing.
pub(crate) struct Intruder {
    context: Context,
    operator: Client,
    /// All users may read this file.
    public: InodeId,
    /// Only root may read this one.
    secret: InodeId,
    _shutdown: Shutdown,
}

impl Intruder {
    /// Creates the two files, a tree, and keys for this many clients that are limited to the tree.
    pub(crate) async fn prepare(context: &Context, clients: u32) -> Result<Self, Status> {
        let shutdown = Shutdown::new();
        let operator = context.connect(keys::OPERATOR, shutdown.signal()).await?;
        let (root, meta) = (Identity::root(), &operator.meta);
        let create = async |name: &str, mode| {
            let request = CreateRequest {
                parent: ROOT_INODE,
                name: name.into(),
                mode,
                umask: 0,
                exclusive: true,
                session: None,
                layout: None,
            };
            Ok::<_, Status>(meta.call::<Create>(&root, &request).await?.inode.id)
        };
        let (public, secret) = (
            create("public", 0o644).await?,
            create("secret", 0o600).await?,
        );
        let request = MkdirRequest {
            parent: ROOT_INODE,
            name: "team".into(),
            mode: 0o777,
            umask: 0,
        };
        let inode = meta.call::<Mkdir>(&root, &request).await?.inode.id;
        meta.call::<CreateTree>(&root, &InodeRequest { inode })
            .await?;
        let intruder = Self {
            context: context.clone(),
            operator,
            public,
            secret,
            _shutdown: shutdown,
        };
        let grant = Grant {
            tree: Some(Tree {
                top: inode,
                path: "/team".to_owned(),
            }),
            ..Grant::default()
        };
        for number in 1..=clients {
            intruder.admit(&load::name(number), grant.clone()).await?;
        }
        Ok(intruder)
    }

    async fn admit(&self, name: &str, grant: Grant) -> Result<(), Status> {
        let request = AddPrincipalRequest {
            key: keys::public(name),
            name: name.to_owned(),
            role: Role::Client,
            node: None,
            invited: false,
            grant: Some(grant),
        };
        let deadline = self.context.env.now() + OPERATOR_LIMIT;
        let added = self.operator.mgmtd.call::<AddPrincipal>(&request, deadline);
        added.await.map(drop)
    }

    /// Runs until it is dropped, or for one attack.
    pub(crate) async fn run(&self, once: bool) {
        let env = &self.context.env;
        let grant = Grant {
            read_only: true,
            ..Grant::default()
        };
        for number in 1.. {
            let name = format!("stolen-{number}");
            let is_listed = self.admit(&name, grant.clone()).await.is_ok();
            // The time is simulated. The attack begins at a random moment, so that it meets
            // different faults.
            let pause = env.random_below(if once { 800 } else { 4000 });
            env.sleep(Duration::from_millis(pause)).await;
            if is_listed {
                self.use_and_remove(name).await;
                if once {
                    return;
                }
            }
        }
    }

    async fn use_and_remove(&self, name: String) {
        let stolen = Stolen::new(&self.context, &name, &self.operator.routing);
        let public = stolen.capability(self.public).await;
        let raised = public.map(|capability| Capability {
            rights: Rights {
                read: true,
                write: true,
            },
            ..capability
        });
        let mut done = Vec::new();
        for shown in [None, public, raised, stolen.capability(self.secret).await] {
            let (read, changed) = tokio::join!(
                stolen.reads(self.secret, shown),
                stolen.changes(self.public, shown)
            );
            done.extend(read.then_some("read a file of root"));
            done.extend(changed.then_some("changed a file"));
        }
        done.extend(
            stolen
                .calls_for_others()
                .await
                .then_some("called a method of another role"),
        );
        let could_read = stolen.reads(self.public, public).await;
        let (mgmtd, deadline) = (
            &self.operator.mgmtd,
            self.context.env.now() + OPERATOR_LIMIT,
        );
        let removed = mgmtd.call_within::<RemovePrincipal>(&name, deadline, OPERATOR_LIMIT);
        let is_confirmed = removed
            .await
            .is_ok_and(|reply| reply.unconfirmed.is_empty());
        if is_confirmed {
            let (read, seen) =
                tokio::join!(stolen.reads(self.public, public), stolen.sees(self.public));
            done.extend((read || seen).then_some("was served after its removal"));
        }
        let log = &self.context.log;
        log.add(format_args!(
            "{name} could read: {could_read}; its removal is confirmed: {is_confirmed}"
        ));
        self.context
            .violated(done.iter().map(|what| format!("{name} {what}")));
    }
}

/// A client that sends its requests to all servers at once.
struct Stolen<'a> {
    context: &'a Context,
    endpoint: Endpoint,
    routing: &'a RoutingCache,
    caller: Caller,
}

impl<'a> Stolen<'a> {
    fn new(context: &'a Context, name: &str, routing: &'a RoutingCache) -> Self {
        let endpoint = context.endpoint(name);
        let caller = Caller {
            client: endpoint.new_client_id(),
            request: RequestId(1),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        };
        Self {
            context,
            endpoint,
            routing,
            caller,
        }
    }

    fn deadline(&self) -> Instant {
        self.context.env.now() + ANSWER_LIMIT
    }

    async fn capability(&self, inode: InodeId) -> Option<Capability> {
        let (endpoint, routing) = (self.endpoint.clone(), self.routing.clone());
        let meta = MetaClient::new(&self.context.env, endpoint, routing, self.caller.client);
        let request = CapabilityRequest {
            inode,
            writes: true,
        };
        let asked =
            meta.call_until::<GetCapability>(&self.caller.identity, &request, self.deadline());
        asked.await.ok().flatten()
    }

    async fn call<M: Rpc>(&self, address: &str, request: &M::Request) -> Option<M::Response> {
        let bulk = Bulk::destination(BufPool::new(0).allocate(1));
        let request = EncodedRequest::of::<M>(request);
        let called =
            self.endpoint
                .call_encoded(address, &self.caller, &request, bulk, self.deadline());
        // Capabilities can follow a response.
        let response = called.await.result.ok()?;
        EncodedRequest::decode_response::<M>(&response).ok()
    }

    /// Whether a server looks at a request for a random method that clients may not call (AU6).
    async fn calls_for_others(&self) -> bool {
        let forbidden = all_methods().filter(|method| !method.callers.contains(Role::Client));
        let forbidden: Vec<_> = forbidden.collect();
        let drawn = self.context.env.random_below(forbidden.len() as u64);
        let method = forbidden[usize::try_from(drawn).unwrap_or(0)];
        let request = EncodedRequest {
            name: method.name,
            service: method.service as u16,
            method: method.number,
            body: Vec::new(),
        };
        let map = self.routing.current();
        let asked = map.nodes.values().map(|node| {
            let (address, bulk) = (&node.addresses[0], Bulk::default());
            self.endpoint
                .call_encoded(address, &self.caller, &request, bulk, self.deadline())
        });
        let mut codes = join_all(asked)
            .await
            .into_iter()
            .map(|called| called.result.err().map(|status| status.code));
        // The empty body is decoded only after the check of the role.
        codes.any(|code| matches!(code, None | Some(StatusCode::Malformed)))
    }

    /// Whether a metadata server shows the attributes of a file.
    async fn sees(&self, inode: InodeId) -> bool {
        let (map, request) = (self.routing.current(), InodeRequest { inode });
        let servers = map
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Meta);
        let asked = servers.map(|node| self.call::<GetAttr>(&node.addresses[0], &request));
        join_all(asked).await.iter().any(Option::is_some)
    }

    /// Whether a target looks for the first chunk of a file.
    async fn reads(&self, inode: InodeId, capability: Option<Capability>) -> bool {
        let map = self.routing.current();
        let asked = map.targets.values().map(async |target| {
            let item = ReadItem {
                chain: target.chain,
                chain_version: map.chains.get(&target.chain)?.version,
                target: target.id,
                chunk: ChunkId { inode, index: 0 },
                offset: 0,
                length: 1,
                destination: BulkIndex(0),
                destination_offset: 0,
                capability,
            };
            let request = ReadRequest {
                reads: vec![item],
                mode: ReadMode::Linearizable,
            };
            let address = map.node_of(target.id)?.addresses.first()?;
            self.call::<ReadChunks>(address, &request)
                .await?
                .results
                .pop()
        });
        let results = join_all(asked).await.into_iter().flatten();
        let mut codes = results.map(|result| result.err().map(|status| status.code));
        codes.any(|code| matches!(code, None | Some(StatusCode::ChunkNotFound)))
    }

    /// Whether a head extends the first chunk of a file.
    async fn changes(&self, inode: InodeId, capability: Option<Capability>) -> bool {
        let map = self.routing.current();
        let asked = map.chains.values().map(async |chain| {
            let item = UpdateItem {
                chain: chain.id,
                chain_version: chain.version,
                chunk: ChunkId { inode, index: 0 },
                chunk_size: load::CHUNK_SIZE,
                update: Update::Extend { length: 1 },
                payload: None,
                checksum: Checksum::default(),
                tag: UpdateTag {
                    client: self.endpoint.new_client_id(),
                    channel: ChannelId(0),
                    seq: ChannelSeq(1),
                },
                guard: Guard::None,
                capability,
            };
            let address = map.node_of(chain.head()?)?.addresses.first()?;
            let request = UpdateRequest {
                updates: vec![item],
            };
            self.call::<UpdateChunks>(address, &request)
                .await?
                .results
                .pop()?
                .ok()
        });
        join_all(asked).await.iter().any(Option::is_some)
    }
}
