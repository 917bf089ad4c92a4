//! Who can connect to a protected server, and what it may call there (protocol section 15).

use std::{sync::Arc, time::Duration};

use common::{buf::BufPool, env::Env, shutdown::Shutdown};
use net::{
    Endpoint, NetConfig, Router, Server, Transports,
    protection::{Afterwards, Grants, Principals, Protection, SecretKey},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use types::{
    access::{Policy, Principal, Role, Roles, without_key},
    envelope::RequestFields,
    id::{ClientId, RequestId},
    rpc::{Caller, Rpc, Service},
    status::{Status, StatusCode},
    user::Identity,
};

const LIMIT: Duration = Duration::from_secs(10);

macro_rules! methods {
    ($($name:ident = $number:literal, $callers:expr;)*) => {$(
        enum $name {}

        impl Rpc for $name {
            const SERVICE: Service = Service::Test;
            const METHOD: u16 = $number;
            const NAME: &'static str = stringify!($name);
            const CALLERS: Roles = $callers;
            type Request = ();
            /// The name of the caller according to its key.
            type Response = Option<String>;
        }
    )*};
}

methods! {
    ForAll = 1, Roles::ALL;
    ForAdmins = 2, Roles::of(&[Role::Admin]);
    ForInvited = 3, Roles::INVITED;
}

struct Fixture {
    env: Env,
    protection: Protection,
    server: Server,
    shutdown: Shutdown,
}

fn endpoint(env: &Env, protection: Option<Protection>) -> Endpoint {
    let transports = Transports::tcp().protected(protection);
    Endpoint::new(env, transports, BufPool::new(0), NetConfig::default())
}

async fn serve(protection: Protection) -> Fixture {
    protection.set_policy(Some(Policy::default()));
    let (env, shutdown) = (Env::real(), Shutdown::new());
    macro_rules! named {
        ($router:expr, $($method:ident)*) => {
            $router$(.on::<$method, _>(|(), (), incoming| {
                let client = incoming.identified.as_ref();
                std::future::ready(Ok(client.map(|client| client.principal.name.clone())))
            }))*
        };
    }
    let router = named!(Router::new(), ForAll ForAdmins ForInvited);
    let endpoint = endpoint(&env, Some(protection.clone()));
    let served = endpoint.serve("127.0.0.1:0", Arc::new(router), shutdown.signal());
    Fixture {
        server: served.await.expect("the port is free"),
        env,
        protection,
        shutdown,
    }
}

/// A key, and its entry on the list.
fn principal(name: &str, role: Role) -> (Protection, Principals) {
    let key = SecretKey::generate().expect("random numbers");
    let protection = Protection::new(&key, Afterwards::Encrypted).expect("a key");
    let entry = Principal {
        name: name.to_owned(),
        role,
        node: None,
        invited: false,
    };
    let principals = [(protection.own_key().expect("a key"), entry)].into();
    (protection, principals)
}

fn server_key(afterwards: Afterwards) -> Protection {
    Protection::new(&SecretKey::generate().expect("random numbers"), afterwards).expect("a key")
}

async fn ask<M: Rpc<Request = ()>>(
    fixture: &Fixture,
    endpoint: &Endpoint,
    address: &str,
) -> Result<M::Response, Status> {
    let caller = Caller {
        client: ClientId(1),
        request: RequestId(1),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    };
    let deadline = fixture.env.now() + LIMIT;
    endpoint.ask::<M>(address, &caller, &(), deadline).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_decides_what_a_key_may_call() {
    for afterwards in [Afterwards::Encrypted, Afterwards::Plain] {
        let fixture = serve(server_key(afterwards)).await;
        let address = fixture.server.address();
        let (viewer, mut list) = principal("ada", Role::Viewer);
        let (admin, other) = principal("grace", Role::Admin);
        list.extend(other);
        fixture.protection.set_principals(list, Grants::new());
        let viewer = endpoint(&fixture.env, Some(viewer));
        let admin = endpoint(&fixture.env, Some(admin));
        let name = ask::<ForAll>(&fixture, &viewer, &address).await;
        assert_eq!(name, Ok(Some("ada".to_owned())));
        let refused = ask::<ForAdmins>(&fixture, &viewer, &address)
            .await
            .unwrap_err();
        assert_eq!(refused.code, StatusCode::Unauthorized);
        assert!(
            refused.message.contains("`ada` has the role viewer"),
            "{refused}"
        );
        let name = ask::<ForAdmins>(&fixture, &admin, &address).await;
        assert_eq!(name, Ok(Some("grace".to_owned())));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_is_not_listed_is_refused_and_told_so() {
    let fixture = serve(server_key(Afterwards::Plain)).await;
    let (stranger, _) = principal("mallory", Role::Admin);
    let stranger = endpoint(&fixture.env, Some(stranger));
    let address = fixture.server.address();
    let refused = ask::<ForInvited>(&fixture, &stranger, &address)
        .await
        .unwrap_err();
    assert_eq!(refused.code, StatusCode::Unreachable);
    assert!(
        refused.message.contains("has not got the list"),
        "{refused}"
    );
    fixture
        .protection
        .set_principals(principal("ada", Role::Admin).1, Grants::new());
    let until = fixture.env.now() + LIMIT;
    let refused = loop {
        // For a moment, calls get the last failure without another attempt.
        let refused = ask::<ForInvited>(&fixture, &stranger, &address)
            .await
            .unwrap_err();
        if refused.code != StatusCode::Unreachable || fixture.env.now() > until {
            break refused;
        }
    };
    assert_eq!(refused.code, StatusCode::NotListed);
    assert!(refused.message.contains("admin access list"), "{refused}");
    // A process without a key is told why it is refused.
    let open = endpoint(&fixture.env, None);
    let refused = ask::<ForAll>(&fixture, &open, &address).await.unwrap_err();
    assert_eq!(refused.code, StatusCode::NotListed);
    let refused = ask::<ForAll>(&fixture, &open, without_key(&address))
        .await
        .unwrap_err();
    assert_eq!(refused.code, StatusCode::NotListed);
    assert!(
        refused.message.contains("the client has no key"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_of_an_invitation_can_only_join() {
    let fixture = serve(server_key(Afterwards::Encrypted)).await;
    let (invited, mut list) = principal("new", Role::Admin);
    list.values_mut()
        .for_each(|principal| principal.invited = true);
    fixture.protection.set_principals(list, Grants::new());
    let invited = endpoint(&fixture.env, Some(invited));
    let address = fixture.server.address();
    let refused = ask::<ForAdmins>(&fixture, &invited, &address)
        .await
        .unwrap_err();
    assert_eq!(refused.code, StatusCode::Unauthorized);
    assert!(
        ask::<ForInvited>(&fixture, &invited, &address)
            .await
            .is_ok()
    );
    // The connection stays open for the answer when the invitation has been used.
    fixture
        .protection
        .set_principals(Principals::new(), Grants::new());
    assert!(
        ask::<ForInvited>(&fixture, &invited, &address)
            .await
            .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_another_key_gets_no_request() {
    let fixture = serve(server_key(Afterwards::Encrypted)).await;
    let (admin, list) = principal("ada", Role::Admin);
    fixture.protection.set_principals(list, Grants::new());
    let address = fixture.server.address();
    let expected = server_key(Afterwards::Encrypted).address(&address);
    let admin = endpoint(&fixture.env, Some(admin));
    let refused = ask::<ForAll>(&fixture, &admin, &expected)
        .await
        .unwrap_err();
    assert_eq!(refused.code, StatusCode::Unreachable);
    assert!(
        refused.message.contains("another process answers"),
        "{refused}"
    );
    let refused = ask::<ForAll>(&fixture, &admin, without_key(&address))
        .await
        .unwrap_err();
    assert!(
        refused.message.contains("the address has no key"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_connections_of_a_removed_key_are_closed() {
    let fixture = serve(server_key(Afterwards::Plain)).await;
    let address = fixture.server.address();
    let (removed, mut list) = principal("ada", Role::Client);
    let (kept, other) = principal("grace", Role::Client);
    list.extend(other.clone());
    fixture.protection.set_principals(list, Grants::new());
    let removed = endpoint(&fixture.env, Some(removed));
    let kept = endpoint(&fixture.env, Some(kept));
    ask::<ForAll>(&fixture, &removed, &address).await.unwrap();
    ask::<ForAll>(&fixture, &kept, &address).await.unwrap();
    fixture.protection.set_principals(other, Grants::new());
    let until = fixture.env.now() + LIMIT;
    while ask::<ForAll>(&fixture, &removed, &address).await.is_ok() {
        assert!(fixture.env.now() < until, "a removed key is still served");
    }
    for _ in 0..3 {
        assert!(ask::<ForAll>(&fixture, &removed, &address).await.is_err());
        assert_eq!(
            ask::<ForAll>(&fixture, &kept, &address).await,
            Ok(Some("grace".to_owned()))
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_bytes_get_an_alert_and_nothing_else() {
    let fixture = serve(server_key(Afterwards::Plain)).await;
    let address = fixture.server.address();
    let env = Env::seeded(7);
    for round in 0..300 {
        let mut stream = TcpStream::connect(without_key(&address)).await.unwrap();
        let length = 1 + (env.random_u64() % 600) as usize;
        let mut bytes: Vec<u8> = (0..length)
            .map(|_| env.random_u64().to_le_bytes()[0])
            .collect();
        if round % 2 == 0 {
            // The header of a record with a ClientHello.
            let header = [0x16, 3, 1, 0, length.to_le_bytes()[0], 1];
            bytes.splice(0..0, header);
        }
        // The server may have closed the connection already.
        let _sent = stream.write_all(&bytes).await.is_ok();
        let _ended = stream.shutdown().await.is_ok();
        let mut answer = Vec::new();
        let read = fixture.env.timeout(LIMIT, stream.read_to_end(&mut answer));
        let _read = read
            .await
            .expect("the server closes the connection")
            .is_ok();
        assert!(answer.len() <= 7, "{answer:?}");
        assert!(answer.is_empty() || answer[0] == 0x15, "{answer:?}");
    }
    fixture.shutdown.trigger();
    fixture.server.join().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_small_requests_of_one_key_have_a_limit_that_outlasts_its_connections() {
    let (env, shutdown) = (Env::real(), Shutdown::new());
    let protection = server_key(Afterwards::Plain);
    protection.set_policy(Some(Policy::default()));
    let (greedy, mut list) = principal("mallory", Role::Admin);
    let (modest, other) = principal("ada", Role::Admin);
    list.extend(other);
    protection.set_principals(list, Grants::new());
    let (arrivals, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let router = Router::new().on::<ForAll, _>(|(), (), _| std::future::ready(Ok(None)));
    let router = router.on::<ForAdmins, _>(move |(), (), _| {
        arrivals.send(()).expect("the test runs");
        std::future::pending()
    });
    // Enough for 15 requests.
    let config = NetConfig {
        server_payload_bytes_max: 64 << 10,
        ..NetConfig::default()
    };
    let transports = Transports::tcp().protected(Some(protection.clone()));
    let serving = Endpoint::new(&env, transports, BufPool::new(0), config);
    let served = serving.serve("127.0.0.1:0", Arc::new(router), shutdown.signal());
    let server = served.await.expect("the port is free");
    let address = server.address();
    let fixture = Fixture {
        env,
        protection,
        server,
        shutdown,
    };
    for _ in 0..15 {
        let connection = endpoint(&fixture.env, Some(greedy.clone()));
        tokio::select! {
            answer = ask::<ForAdmins>(&fixture, &connection, &address) => panic!("{answer:?}"),
            _ = arrived.recv() => {}
        }
    }
    let [greedy, modest] = [greedy, modest].map(|key| endpoint(&fixture.env, Some(key)));
    let refused = ask::<ForAll>(&fixture, &greedy, &address)
        .await
        .unwrap_err();
    assert_eq!(refused.code, StatusCode::Overloaded);
    assert_eq!(ask::<ForAll>(&fixture, &modest, &address).await, Ok(None));
}
