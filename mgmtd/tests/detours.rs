//! Followers pass on requests, in a protected cluster (protocol GR13).

use std::time::Duration;

use discovery::MgmtdClient;
use net::EncodedRequest;
use types::{
    access::Role,
    grant::Grant,
    id::{ClientId, NodeId},
    node::NodeKind,
    rpc::{
        Rpc,
        access::AddPrincipalRequest,
        mgmtd::{
            AddPrincipal, ExtendClientSession, FinishUpgrade, ListClientSessions, PassOn,
            PassOnRequest, RemovePrincipal, SendHeartbeat, TakeVersion, WatchRouting,
            WatchRoutingRequest,
        },
    },
    session::ClientSession,
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use crate::cluster::{Group, address, host, key, plain_heartbeat};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a group, its leader, and a client on the host `name` that cannot reach that leader.
async fn cut_off(name: &str, role: Role) -> (Group, u32, MgmtdClient) {
    let group = Group::start_protected(3).await;
    group.env.sleep(3 * SECOND).await;
    let request = AddPrincipalRequest {
        key: key(name).public().unwrap(),
        name: name.to_owned(),
        role,
        node: (role == Role::Meta).then_some(NodeId(101)),
        invited: false,
        grant: (role == Role::Client).then(Grant::default),
    };
    group.caller.ask::<AddPrincipal>(&request).await.unwrap();
    let (leader, client) = (group.leader().await, group.client(name));
    group.network.cut(name, &host(leader));
    (group, leader, client)
}

async fn ask<M: Rpc>(
    group: &Group,
    client: &MgmtdClient,
    request: &M::Request,
) -> Result<M::Response, Status> {
    client
        .call::<M>(request, group.env.now() + 4 * SECOND)
        .await
}

fn session(client: ClientId) -> ClientSession {
    ClientSession {
        client,
        description: "a mount".to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_mount_that_is_cut_off_from_the_leader_keeps_its_session_and_gets_maps() {
    let (group, leader, mount) = cut_off("mount", Role::Client).await;
    let own = session(group.endpoint("mount").new_client_id());
    let renew = async || ask::<ExtendClientSession>(&group, &mount, &own).await;
    assert_eq!(renew().await, Ok(Some(Grant::default())));
    let began = group.env.now();
    for _ in 0..7 {
        group.env.sleep(10 * SECOND).await;
        renew().await.unwrap();
    }
    assert!(
        group.env.now() < began + 71 * SECOND,
        "renewals have waited"
    );
    assert_eq!(
        group.caller.ask::<ListClientSessions>(&()).await,
        Ok(vec![own.clone()])
    );
    let watch = WatchRoutingRequest {
        known: RoutingVersion(0),
        wait_ms: 0,
        cluster: None,
    };
    let news = ask::<WatchRouting>(&group, &mount, &watch).await.unwrap();
    assert_eq!(
        news.onto(&Default::default()),
        Some(group.caller.routing().await)
    );

    // After the repair, it needs no follower any more.
    group.network.join();
    group.env.sleep(SECOND).await;
    renew().await.unwrap();
    group.env.sleep(SECOND).await;
    for step in 1..3 {
        group.network.cut("mount", &host((leader + step) % 3));
    }
    renew().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_follower_alone_renews_no_session() {
    let (mut group, leader, mount) = cut_off("mount", Role::Client).await;
    let own = session(group.endpoint("mount").new_client_id());
    ask::<ExtendClientSession>(&group, &mount, &own)
        .await
        .unwrap();
    group.stop_manager((leader + 2) % 3).await;
    group.stop_manager(leader).await;
    ask::<ExtendClientSession>(&group, &mount, &own)
        .await
        .unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_metadata_server_reports_through_a_follower_and_finds_the_next_leader() {
    let (mut group, leader, meta) = cut_off("meta", Role::Meta).await;
    let mut heartbeat = plain_heartbeat(101, 1, 1);
    heartbeat.kind = NodeKind::Meta;
    heartbeat.addresses = vec![format!("mem://meta#{}", key("meta").public().unwrap())];
    heartbeat.principals = group.caller.routing().await.version;
    let reply = ask::<SendHeartbeat>(&group, &meta, &heartbeat).await;
    assert!(reply.unwrap().secret.is_some());
    heartbeat.node = NodeId(102);
    let reply = ask::<SendHeartbeat>(&group, &meta, &heartbeat).await;
    assert_eq!(reply.unwrap_err().code, StatusCode::Unauthorized);
    group.stop_manager(leader).await;
    ask::<TakeVersion>(&group, &meta, &()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_detour_gives_no_rights() {
    let (group, leader, mount) = cut_off("mount", Role::Client).await;
    let refused = ask::<ExtendClientSession>(&group, &mount, &session(ClientId(7))).await;
    assert_eq!(refused.unwrap_err().code, StatusCode::Unauthorized);
    let refused = ask::<TakeVersion>(&group, &mount, &()).await;
    assert_eq!(refused.unwrap_err().code, StatusCode::Unauthorized);

    let EncodedRequest { method, body, .. } = EncodedRequest::of::<FinishUpgrade>(&());
    for (to, code) in [
        (leader, StatusCode::InvalidArgument),
        ((leader + 2) % 3, StatusCode::NotLeader),
    ] {
        let request = PassOnRequest {
            leader: group.listed(to),
            method,
            body: body.clone(),
        };
        let refused = group
            .caller
            .ask_at::<PassOn>(&address((leader + 1) % 3), &request)
            .await;
        assert_eq!(refused.unwrap_err().code, code);
    }

    group
        .caller
        .ask::<RemovePrincipal>(&"mount".to_owned())
        .await
        .unwrap();
    let own = session(group.endpoint("mount").new_client_id());
    ask::<ExtendClientSession>(&group, &mount, &own)
        .await
        .unwrap_err();
}
