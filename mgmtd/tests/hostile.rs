//! Sends invalid requests to the leader. None of them harms it or changes its state.

use std::time::Duration;

use common::panics;
use net::Bulk;
use test_peers::{Case, Hostile, Victim, assault, peak_memory};
use types::{
    envelope::RequestFields,
    extension::Extensions,
    id::{BootId, ChainId, ChainTableId, ClientId, DiskId, DiskIndex, NodeId, RequestId, TargetId},
    job::{Goal, JobChange},
    node::NodeKind,
    report::{Measurements, ServerReport},
    routing::RoutingInfo,
    rpc::{
        Caller, Service,
        mgmtd::{
            AddManager, AddManagerRequest, AddTarget, AppendTable, ChangeJobs, ChangeSetting,
            CreateChains, CreateChainsRequest, DiskReport, EndClientSession, ExtendClientSession,
            FinishUpgrade, ForceLastServing, GetManagers, GetOverview, GetSpace, Heartbeat,
            ListClientSessions, ListLosses, ListSettings, PlanRebalance, Probe, RemoveManager,
            RemoveManagerRequest, RemoveTarget, ReportWaits, ReportWriteBack, ResyncReport,
            RotateChain, SendHeartbeat, SendReport, SetPreferred, StartJob, TakeVersion,
            TargetReport, Waits, WatchRouting, WatchRoutingRequest, WriteBackReport,
        },
        operator::{
            AddTargetRequest, AppendTableRequest, ForceLastServingRequest, LossPolicy,
            RemoveTargetRequest, ReplicasPolicy, RotateChainRequest, SetPreferredRequest,
        },
    },
    session::ClientSession,
    setting::{Effect, SettingKey, SettingState},
    status::StatusCode,
    target::LocalState,
    user::Identity,
    version::{ChainVersion, HeartbeatNumber, RoutingVersion},
};

use crate::cluster::{FakeNode, Group, address, all_serve, plain_heartbeat};

/// If a manager trusted the announced lengths, it would allocate gigabytes.
const GROWTH_MAX: u64 = 512 << 20;

fn heartbeat() -> Heartbeat {
    Heartbeat {
        node: NodeId(900),
        kind: NodeKind::Storage,
        boot: BootId(5),
        number: HeartbeatNumber(3),
        addresses: vec!["mem://stranger".to_owned()],
        tags: vec!["rack=1".to_owned()],
        disks: vec![DiskReport {
            times: types::rpc::mgmtd::DiskTimes::default(),
            disk: DiskIndex(0),
            id: Some(DiskId(4)),
            capacity_bytes: 1000,
            used_bytes: 10,
            failure: Some("a reason".to_owned()),
        }],
        // A target of another node.
        targets: vec![TargetReport {
            target: TargetId(1),
            chain_version: ChainVersion(1),
            state: LocalState::Offline,
            used_bytes: 7,
            rank: types::version::ReplicaRank(0),
        }],
        routing_version: RoutingVersion(3),
        resyncs: vec![ResyncReport {
            target: TargetId(1),
            done_chunks: 5,
            ..ResyncReport::default()
        }],
        probes: vec![Probe {
            peer: NodeId(2),
            age_ms: u32::MAX,
            result: Err(u8::MAX),
        }],
        cluster: None,
        principals: RoutingVersion(0),
        deleted: Vec::new(),
        changes_since: None,
        digests: Vec::new(),
        extensions: Extensions::NONE,
    }
}

/// A report with a refused setting, in which all texts are this one.
fn report(node: u32, text: &str) -> ServerReport {
    let state = SettingState {
        name: text.to_owned(),
        value: None,
        effect: Effect::Refused(text.to_owned()),
    };
    ServerReport {
        node: NodeId(node),
        kind: NodeKind::Storage,
        release: text.to_owned(),
        level: 0,
        settings: vec![state],
        measured: Measurements {
            round_trips: vec![(NodeId(12), u64::MAX)],
            ..Measurements::default()
        },
    }
}

fn cases() -> Vec<Case> {
    let session = ClientSession {
        client: ClientId(77),
        description: "a stranger".to_owned(),
    };
    vec![
        Case::of::<SendHeartbeat>(heartbeat()),
        Case::of::<types::rpc::mgmtd::ClaimNode>(types::claim::Claim {
            cluster: None,
            node: heartbeat().node,
            kind: heartbeat().kind,
            boot: BootId(9),
            lock: types::id::DirectoryLockId(1),
            replaces: Some(RoutingVersion(3)),
        }),
        Case::of::<WatchRouting>(WatchRoutingRequest {
            known: RoutingVersion(9),
            wait_ms: 50,
            cluster: None,
        }),
        Case::of::<ExtendClientSession>(session),
        Case::of::<EndClientSession>(ClientId(77)),
        Case::of::<ListClientSessions>(()),
        // More replicas than there are nodes, unless the request is distorted.
        Case::of::<CreateChains>(CreateChainsRequest {
            table: ChainTableId(2),
            count: 3,
            replicas: 7,
        }),
        Case::of::<GetSpace>(()),
        Case::of::<TakeVersion>(()),
        Case::of::<SendReport>(report(11, "text")),
        Case::of::<ReportWaits>((
            ClientId(77),
            Waits {
                failed_paths: vec![(NodeId(1), 200)],
                unreachable: vec![NodeId(11)],
                stuck: Some("a read".to_owned()),
            },
        )),
        Case::of::<ReportWriteBack>((
            ClientId(77),
            WriteBackReport {
                fence: Some("a cause".to_owned()),
                saved_in: vec!["a directory".to_owned()],
                refused_count: 1,
                refused: vec!["a file".to_owned()],
            },
        )),
        Case::of::<GetManagers>(()),
    ]
}

/// Requests of operators. A valid one may change any chain.
fn operators_cases() -> Vec<Case> {
    let (chain, target) = (ChainId(1), TargetId(3));
    let (node, disk) = (NodeId(14), DiskIndex(0));
    vec![
        Case::of::<AppendTable>(AppendTableRequest {
            table: ChainTableId(1),
            chains: vec![chain, ChainId(2)],
        }),
        Case::of::<AddTarget>(AddTargetRequest { chain, node, disk }),
        Case::of::<RemoveTarget>(RemoveTargetRequest {
            target,
            replicas: ReplicasPolicy::AllowFewer,
        }),
        Case::of::<SetPreferred>(SetPreferredRequest {
            chain,
            order: vec![target, TargetId(1), TargetId(2)],
        }),
        Case::of::<RotateChain>(RotateChainRequest { chain }),
        Case::of::<ForceLastServing>(ForceLastServingRequest {
            chain,
            target,
            loss: LossPolicy::Accept,
        }),
        Case::of::<ListLosses>(()),
        Case::of::<StartJob>(Goal::Replace {
            old: NodeId(1),
            new: NodeId(2),
        }),
        Case::of::<ChangeJobs>(JobChange::Maintain {
            node: NodeId(1),
            seconds: u64::MAX,
        }),
        Case::of::<PlanRebalance>(()),
        Case::of::<GetOverview>(()),
        Case::of::<ChangeSetting>((
            SettingKey {
                kind: NodeKind::Storage,
                name: "log".to_owned(),
                node: Some(NodeId(11)),
            },
            Some("1".to_owned()),
        )),
        Case::of::<ListSettings>(()),
        Case::of::<FinishUpgrade>(()),
        Case::of::<AddManager>(AddManagerRequest {
            id: NodeId(202),
            address: "mem://nobody".to_owned(),
        }),
        Case::of::<RemoveManager>(RemoveManagerRequest {
            id: NodeId(201),
            force: false,
        }),
    ]
}

/// Unknown methods, and the messages between the managers, from a caller that is not one.
fn foreign() -> Vec<Case> {
    let raft = (0..10).map(|method| (Service::Raft as u16, method));
    let others = [
        (Service::Mgmtd as u16, 999),
        (Service::Storage as u16, 1),
        (9999, 1),
    ];
    let numbers = raft.chain(others);
    numbers
        .map(|(service, method)| {
            let mut case = Case::of::<SendHeartbeat>(heartbeat());
            (case.method.service, case.method.method) = (service, method);
            case
        })
        .collect()
}

async fn attack(group: &Group, cases: &[Case]) {
    let endpoint = group.caller.endpoint();
    let caller = Caller {
        client: ClientId(13),
        request: RequestId(2),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    };
    let address = address(0);
    let victim = Victim {
        env: &group.env,
        endpoint: &endpoint,
        address: &address,
        caller: &caller,
        limit: Duration::from_millis(300),
    };
    let tally = assault(&victim, cases, &Hostile::new(3), &|_| Bulk::default()).await;
    assert!(tally.served > 50, "{tally:?}");
    assert!(
        tally.refused.contains_key(&StatusCode::Malformed),
        "{tally:?}"
    );
    assert_eq!(panics::take(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_to_every_method_change_nothing_of_other_nodes() {
    panics::watch();
    let before = peak_memory();
    let group = Group::start(1).await;
    let _nodes: Vec<FakeNode> = (11..=13).map(|id| FakeNode::start(&group, id)).collect();
    group.wait_disks(3).await;
    group.create_chains(4, 3).await.unwrap();
    let kept = group.caller.routing_when(all_serve).await;
    let mut cases = cases();
    cases.extend(foreign());
    attack(&group, &cases).await;
    let now = group.caller.routing().await;
    for (id, chain) in &kept.chains {
        assert_eq!(now.chains.get(id), Some(chain));
    }
    for (id, node) in kept
        .nodes
        .iter()
        .filter(|(id, _)| (11..=13).contains(&id.0))
    {
        assert_eq!(now.nodes.get(id), Some(node));
    }
    let growth = peak_memory().saturating_sub(before);
    assert!(growth < GROWTH_MAX, "grew by {growth} bytes");
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_of_operators_harm_neither_the_leader_nor_the_chains() {
    panics::watch();
    let group = Group::start(1).await;
    let _nodes: Vec<FakeNode> = (11..=14).map(|id| FakeNode::start(&group, id)).collect();
    group.wait_disks(4).await;
    group.create_chains(2, 3).await.unwrap();
    group.caller.routing_when(all_serve).await;
    attack(&group, &operators_cases()).await;
    let made = group.create_chains(1, 3).await.unwrap();
    let serves = |map: &RoutingInfo| {
        let mut chains = map.chains.values();
        let all = chains.all(|chain| chain.serving().next().is_some());
        all && map.chains.contains_key(&made.chains[0])
    };
    group.caller.routing_when(serves).await;
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_that_would_fill_the_leaders_memory_is_refused() {
    let group = Group::start(1).await;
    let report = heartbeat().targets[0].clone();
    let mut many = plain_heartbeat(7, 1, 1);
    many.targets = vec![report; 100_000];
    let refused = group.caller.ask::<SendHeartbeat>(&many).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::InvalidArgument);
    let mut disks = plain_heartbeat(7, 1, 1);
    disks.disks = vec![heartbeat().disks[0].clone(); 257];
    let refused = group.caller.ask::<SendHeartbeat>(&disks).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::InvalidArgument);
    let mut long = plain_heartbeat(7, 1, 1);
    long.disks = heartbeat().disks;
    long.disks[0].failure = Some("x".repeat(1 << 20));
    let refused = group.caller.ask::<SendHeartbeat>(&long).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::InvalidArgument);
}

/// Checks protocol OP24 and OP29.
#[tokio::test(start_paused = true)]
async fn operators_see_the_texts_of_a_report_cut_and_without_control_characters() {
    let group = Group::start(1).await;
    let _node = FakeNode::start(&group, 11);
    group.wait_disks(1).await;
    let text = "\x1b[2J".repeat(10_000);
    let unknown = group.caller.ask::<SendReport>(&report(12, &text)).await;
    assert_eq!(unknown.unwrap_err().code, StatusCode::UnknownEntity);
    group
        .caller
        .ask::<SendReport>(&report(11, &text))
        .await
        .unwrap();
    let checks = group.caller.ask::<GetOverview>(&()).await.unwrap().checks;
    let refused = checks
        .iter()
        .find(|check| check.id == "setting-refused")
        .unwrap();
    assert!(refused.text.len() < 2000 && !refused.text.contains('\x1b'));
}
