//! Leases of several clients on names and attributes, with the clock of the test.

mod simulation;
mod writers;

use std::pin::pin;

use futures::FutureExt as _;
use types::{id::InodeId, lease::CUT_OFF};

use super::{recall::Patience, table::Known, *};
use crate::{leases::Opened, store::server::leased::Home};

const READER: ClientId = ClientId(1);
const WRITER: ClientId = ClientId(2);
const DIRECTORY: InodeId = InodeId(5);

fn author(client: ClientId) -> Option<Changer> {
    let expected = None;
    Some(Changer { client, expected })
}

/// What the service does, without a store.
impl LeaseServer {
    async fn renew(&self, client: ClientId, request: FollowRequest) -> FollowReply {
        let home = Home {
            process: self.process().unwrap(),
            ..Home::default()
        };
        self.table.lock().homes.insert(
            client,
            Known {
                home,
                is_stored: true,
            },
        );
        self.poll(client, &request).await.unwrap()
    }

    fn succeed(&self, clients: Vec<ClientId>) {
        self.take_over(&Vec::from_iter(
            clients.into_iter().map(|client| (client, Home::default())),
        ));
    }

    fn ticket(&self) -> Ticket {
        self.table.lock().recent.ticket()
    }

    fn present(&self, client: ClientId) -> Asking {
        let term = self.table.lock().term_of(client);
        self.asking(client, term.unwrap_or(0), self.env.now())
    }

    /// Whether the client may keep all of these facts.
    fn lends(&self, client: ClientId, ticket: Ticket, facts: &[Fact]) -> bool {
        let granted = self.grant(
            Asking {
                ticket,
                ..self.present(client)
            },
            facts,
        );
        granted.is_cacheable && granted.except.is_empty()
    }

    /// Notes a write lease that a server of 0.3.0 has granted.
    fn assumes(&self, client: ClientId, opened: Opened) -> bool {
        self.table.lock().writers.assume(client, opened)
    }

    async fn change(&self, author: Option<Changer>, facts: Vec<Fact>) -> Announced<'_> {
        self.announce(author, facts, false).await
    }
}

fn name(text: &str) -> Fact {
    Fact::Name(DIRECTORY, text.into())
}

/// A client that polls when the test says so.
struct Client<'a> {
    leases: &'a LeaseServer,
    id: ClientId,
    last: FollowReply,
    has_reported: bool,
}

impl<'a> Client<'a> {
    async fn new(leases: &'a LeaseServer, id: ClientId) -> Self {
        let last = leases.renew(id, FollowRequest::default()).await;
        Self {
            leases,
            id,
            last,
            has_reported: false,
        }
    }

    /// Confirms the notices that it has, and waits for more. Returns those.
    async fn poll(&mut self) -> Vec<Fact> {
        let request = FollowRequest {
            term: self.last.term,
            confirmed: self.last.last,
            open: Vec::new(),
            ends: false,
            has_reported: self.has_reported,
            ..FollowRequest::default()
        };
        self.last = self.leases.renew(self.id, request).await;
        self.last.notices.clone()
    }

    fn reads(&self, fact: &Fact) -> bool {
        let ticket = self.leases.ticket();
        self.leases
            .lends(self.id, ticket, std::slice::from_ref(fact))
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_until_all_others_have_confirmed() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let mut reader = Client::new(&leases, READER).await;
    let writer = Client::new(&leases, WRITER).await;
    assert!(reader.reads(&name("a")) && writer.reads(&name("a")));
    // Without a term, there are no leases.
    assert!(!leases.lends(ClientId(9), leases.ticket(), &[name("a")]));

    let mut change = pin!(leases.change(author(WRITER), vec![name("b")]));
    assert!(change.as_mut().now_or_never().is_none());
    // While it is under way, others must not keep answers about the name or the whole directory.
    // Other names are not concerned.
    for fact in [name("b"), Fact::Names(DIRECTORY)] {
        assert!(!reader.reads(&fact) && writer.reads(&fact));
    }
    assert!(reader.reads(&name("a")));
    assert_eq!(reader.poll().await, [name("b")]);
    assert!(change.as_mut().now_or_never().is_none());
    // The next poll confirms. It waits, because there is no notice.
    assert!(reader.poll().now_or_never().is_none());
    let announced = change.now_or_never().unwrap();
    assert!(!reader.reads(&name("b")));
    drop(announced);
    assert!(reader.reads(&name("b")));
    // Its own changes concern no other client.
    let own = leases.change(author(WRITER), vec![Fact::Inode(InodeId(7))]);
    assert!(own.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_is_waited_for_until_its_term_is_over() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let reader = Client::new(&leases, READER).await;
    assert!(reader.reads(&name("a")));
    let begun = env.now();
    // The client starts again, and its old process may still use what it knew.
    env.sleep(TERM / 4).await;
    let mut again = Client::new(&leases, READER).await;
    assert_ne!(again.last.term, reader.last.term);
    drop(leases.change(author(WRITER), vec![name("a")]).await);
    assert_eq!(env.now() - begun, TERM + MARGIN);
    assert!(again.poll().now_or_never().is_none());
    assert!(again.reads(&name("a")));
    // It ends in order, so that no change waits.
    let end = FollowRequest {
        term: again.last.term,
        confirmed: 0,
        open: Vec::new(),
        ends: true,
        ..FollowRequest::default()
    };
    leases.renew(READER, end).await;
    let changed = leases.change(author(WRITER), vec![name("a")]);
    assert!(changed.now_or_never().is_some());
    assert_eq!(leases.table.lock().counts(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_was_cut_off_is_told_for_how_long() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let mut client = Client::new(&leases, READER).await;
    let away = |client: &Client<'_>| {
        let away = client.last.away?;
        Some(Duration::from_millis(away.ms))
    };
    let heard = env.now();
    client.poll().await;
    assert_eq!(away(&client), None);
    // There was no other client. One that has no leases can have written.
    env.sleep(CUT_OFF).await;
    for _lost_reply in 0..2 {
        client.last.term = 1;
        client.poll().await;
        assert_eq!(away(&client), Some(env.now() - heard));
    }
    // It knows of its new term.
    client.poll().await;
    client.last.term = 1;
    client.poll().await;
    assert_eq!(away(&client), None);
    // All clients were silent, so the server was cut off.
    let mut other = Client::new(&leases, WRITER).await;
    other.poll().await;
    env.sleep(CUT_OFF * 3).await;
    for client in [&mut other, &mut client] {
        client.last.term = 1;
        client.poll().await;
        assert_eq!(away(client), None);
        client.poll().await;
    }
    // Only this one was silent.
    let heard = env.now() - POLL_WAIT;
    while env.now() - heard < CUT_OFF {
        other.poll().await;
    }
    client.last.term = 1;
    client.poll().await;
    assert_eq!(away(&client), Some(env.now() - heard));
    // The server was restarted, so only the client knows how long it was away.
    let leases = LeaseServer::new(&env);
    client.leases = &leases;
    env.sleep(TERM).await;
    client.poll().await;
    assert_eq!(away(&client), Some(TERM));
}

#[tokio::test(start_paused = true)]
async fn a_new_server_waits_for_the_clients_of_its_predecessor() {
    let env = Env::seeded(1);
    for (earlier, expected) in [
        (vec![WRITER], Duration::ZERO),
        (vec![READER, WRITER], TERM + MARGIN),
    ] {
        let leases = LeaseServer::new(&env);
        leases.succeed(earlier);
        let begun = env.now();
        drop(leases.change(author(WRITER), vec![name("a")]).await);
        assert_eq!(env.now() - begun, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_many_notices_a_lease_ends_until_the_client_reads_again() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let mut reader = Client::new(&leases, READER).await;
    assert!(reader.reads(&name("a")));
    let mut notices = Vec::new();
    for number in 0..100 {
        let fact = name(&number.to_string());
        let mut change = pin!(leases.change(author(WRITER), vec![fact]));
        while change.as_mut().now_or_never().is_none() {
            let polled = reader.poll().now_or_never();
            notices.extend(polled.unwrap_or_default());
        }
    }
    assert_eq!(notices.last(), Some(&Fact::Names(DIRECTORY)));
    assert!(notices.len() < 70, "{}", notices.len());
    assert_eq!(leases.table.lock().counts(), (0, 0));
}

/// Checks protocol DU8.
#[tokio::test(start_paused = true)]
async fn a_client_is_asked_before_it_removes_a_file_that_it_does_not_expect() {
    let leases = LeaseServer::new(&Env::seeded(1));
    let mut writer = Client::new(&leases, WRITER).await;
    let (file, attributes) = (InodeId(7), Fact::Inode(InodeId(7)));
    let removal = || vec![attributes.clone(), Fact::File(file)];
    assert!(writer.reads(&attributes));
    let expects = author(WRITER).map(|author| Changer {
        expected: Some(file),
        ..author
    });
    assert!(leases.change(expects, removal()).now_or_never().is_some());

    let mut change = pin!(leases.change(author(WRITER), removal()));
    assert!(change.as_mut().now_or_never().is_none());
    assert_eq!(writer.poll().await, [Fact::File(file)]);
    assert!(writer.poll().now_or_never().is_none());
    let announced = change.now_or_never().unwrap();
    assert!(!writer.reads(&attributes));
    drop(announced);
    assert!(writer.reads(&attributes));

    // After an upgrade of the mount, the next process answers for the previous one.
    let mut next = Client::new(&leases, WRITER).await;
    let mut change = pin!(leases.change(author(WRITER), removal()));
    assert!(change.as_mut().now_or_never().is_none());
    assert_eq!(next.poll().await, [Fact::File(file)]);
    assert!(change.as_mut().now_or_never().is_none());
    assert!(next.poll().now_or_never().is_none());
    assert!(change.now_or_never().is_some());
}

/// Checks protocol LE5.
#[tokio::test(start_paused = true)]
async fn a_lease_goes_on_while_the_client_has_one_of_its_files_open() {
    let (file, neighbour) = (InodeId(7), Fact::Inode(InodeId(8)));
    for is_open in [false, true] {
        let leases = LeaseServer::new(&Env::seeded(1));
        let mut reader = Client::new(&leases, READER).await;
        assert!(reader.reads(&Fact::Inode(file)));
        let notify = |fact: &Fact| {
            let change = leases.change(author(WRITER), vec![fact.clone()]);
            change.now_or_never().is_none()
        };
        // These changes do not wait for their notices to be confirmed.
        (0..100).for_each(|_| assert!(notify(&neighbour)));
        assert_eq!(reader.poll().await.last(), Some(&neighbour.lease()));
        let request = FollowRequest {
            term: reader.last.term,
            confirmed: reader.last.last,
            open: Vec::from_iter(is_open.then_some((file, None))),
            ..FollowRequest::default()
        };
        leases.note_open_files(READER, None, &request);
        assert!(leases.renew(READER, request).now_or_never().is_none());
        assert_eq!(
            [notify(&neighbour), notify(&Fact::File(file))],
            [is_open; 2]
        );
    }
}

/// Checks protocol UN1 and UN4.
#[tokio::test(start_paused = true)]
async fn leases_belong_to_the_term_of_the_request_and_a_directory_has_its_own() {
    let leases = LeaseServer::new(&Env::seeded(1));
    let reader = Client::new(&leases, READER).await;
    let attributes = [Fact::Directory(DIRECTORY)];
    let other_term = leases.asking(READER, reader.last.term + 1, leases.env.now());
    assert!(!leases.grant(other_term, &attributes).is_cacheable && reader.reads(&attributes[0]));
    // It knows neither the names nor the files with neighbouring ids.
    let change = leases.change(
        author(WRITER),
        vec![name("a"), Fact::Inode(InodeId(DIRECTORY.0 + 1))],
    );
    let _under_way = change.now_or_never().unwrap();
    let granted = leases.grant(
        leases.present(READER),
        &[name("a"), Fact::Inode(InodeId(1000))],
    );
    assert_eq!(
        (granted.is_cacheable, granted.except),
        (true, vec![name("a")])
    );
}

/// Checks protocol UN3.
#[tokio::test(start_paused = true)]
async fn a_busy_directory_has_no_leases_for_a_while_but_its_files_have() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let mut reader = Client::new(&leases, READER).await;
    let tell = async || drop(leases.announce(author(WRITER), vec![name("a")], true).await);
    for _ in 1..busy::CHANGES {
        tell().await;
    }
    env.sleep(busy::PAUSE).await;
    for _ in 1..busy::CHANGES {
        tell().await;
    }
    assert!(reader.reads(&Fact::Directory(DIRECTORY)));
    tell().await;
    assert_eq!(reader.poll().await, [Fact::Inode(DIRECTORY)]);
    let until = env.now() + busy::BUSY;
    while env.now() < until {
        assert!(!reader.reads(&name("b")) && reader.reads(&Fact::Inode(InodeId(1000))));
        reader.poll().await;
    }
    for _ in 1..busy::CHANGES_AGAIN {
        tell().await;
    }
    assert!(reader.reads(&name("b")));
    tell().await;
    assert!(!reader.reads(&name("b")), "the changes have gone on");
}

#[tokio::test(start_paused = true)]
async fn after_an_orderly_end_only_removals_wait_until_the_clients_have_asked_for_their_open_files()
{
    let leases = LeaseServer::new(&Env::seeded(1));
    let mut reader = Client::new(&leases, READER).await;
    let silent = Client::new(&leases, WRITER).await;
    assert!(reader.reads(&name("a")) && silent.reads(&name("a")));
    let confirms = async {
        assert_eq!(reader.poll().await, [Fact::Names(DIRECTORY)]);
        assert!(!reader.reads(&name("a")));
        reader.poll().await;
    };
    assert_eq!(
        tokio::join!(leases.end_leases(), confirms).0,
        [WRITER].into()
    );

    leases.take_over(&[(
        READER,
        Home {
            has_ended: true,
            ..Home::default()
        },
    )]);
    assert!(
        leases
            .change(author(WRITER), vec![name("a")])
            .now_or_never()
            .is_some()
    );
    let mut removal = pin!(leases.change(author(WRITER), vec![Fact::File(InodeId(7))]));
    let term = Client::new(&leases, READER).await.last.term;
    assert!(removal.as_mut().now_or_never().is_none());
    leases
        .renew(
            READER,
            FollowRequest {
                term,
                has_asked: true,
                ..FollowRequest::default()
            },
        )
        .await;
    assert!(removal.now_or_never().is_some());
}

/// Checks protocol LE5.
#[tokio::test(start_paused = true)]
async fn after_an_outage_removals_wait_only_until_all_clients_have_asked_for_their_open_files() {
    for returning in [&[READER][..], &[READER, WRITER]] {
        let env = Env::seeded(1);
        let leases = LeaseServer::new(&env);
        leases.set_valid_until(env.now() + TERM);
        let old = Client::new(&leases, READER).await.last.term;
        Client::new(&leases, WRITER).await;
        env.sleep(2 * TERM).await;
        leases.set_valid_until(env.now() + TERM);
        let resumed = env.now();
        let ask = |client, term| {
            let request = FollowRequest {
                term,
                has_asked: true,
                ..FollowRequest::default()
            };
            leases.renew(client, request)
        };
        let mut removal = pin!(leases.change(author(WRITER), vec![Fact::File(InodeId(7))]));
        for client in returning.iter().rev() {
            // What a client has asked for in a term that is over protects nothing.
            let term = ask(*client, old).await.term;
            assert!(removal.as_mut().now_or_never().is_none());
            drop(ask(*client, term).now_or_never());
        }
        removal.await;
        let expected = match returning {
            [_] => grace::RETURN_TIME,
            _ => Duration::ZERO,
        };
        assert_eq!(env.now() - resumed, expected);
    }
}

/// Protocol MS9. Seed 17102 of the simulation with three servers has read old bytes.
#[tokio::test(start_paused = true)]
async fn an_old_lease_of_the_reader_does_not_hide_that_of_a_writer_that_has_moved() {
    let (env, inode) = (Env::seeded(1), InodeId(9));
    let (leases, session) = (LeaseServer::new(&env), types::id::SessionId(1));
    leases.succeed(vec![WRITER]);
    assert!(leases.assumes(READER, Opened { inode, session }));
    let request = types::rpc::meta::RecallRequest {
        reader: READER,
        writer: WRITER,
        moves: 0,
        files: vec![inode],
        since: Some(leases.ended_leases()),
        wait: types::rpc::meta::RecallWait::Needs,
    };
    let mut answer = pin!(leases.answer_recall(&request, env.now() + CUT_OFF));
    assert!((&mut answer).now_or_never().is_none());
    leases.take_back(READER, Opened { inode, session });
    assert!(matches!(answer.await, Err(kv::KvError::Busy { .. })));
    assert_eq!(
        leases.table.lock().writers.other(inode, READER),
        Some(WRITER)
    );
}

/// Checks protocol CL17.
#[tokio::test(start_paused = true)]
async fn a_listing_waits_only_once_for_an_old_lease_and_that_of_a_writer_that_has_moved() {
    let (env, third) = (Env::seeded(1), ClientId(77));
    let (leases, begun) = (LeaseServer::new(&env), env.now());
    leases.succeed(vec![WRITER]);
    let old = Opened {
        inode: InodeId(9),
        session: types::id::SessionId(1),
    };
    assert!(leases.assumes(third, old));
    let request = types::rpc::meta::RecallRequest {
        reader: READER,
        writer: WRITER,
        moves: 0,
        files: vec![old.inode, InodeId(10)],
        since: None,
        wait: types::rpc::meta::RecallWait::Looks,
    };
    leases
        .answer_recall(&request, begun + CUT_OFF)
        .await
        .unwrap();
    assert_eq!(
        (env.now() - begun).as_secs(),
        super::recall::RECALL_LIMIT.as_secs()
    );
}

/// Checks protocol GW8, with a table that has space for 100 leases of each client.
#[tokio::test(start_paused = true)]
async fn clients_that_read_more_than_the_table_holds_keep_their_terms() {
    for count in [200, 2000] {
        let env = Env::seeded(1);
        let (leases, most) = (
            &LeaseServer::new(&env),
            100 * usize::try_from(count).unwrap(),
        );
        leases.limit_to(most);
        let read = |number: u64| async move {
            let mut client = Client::new(leases, ClientId(number.into())).await;
            let term = client.last.term;
            for file in 0..300 {
                assert!(client.reads(&Fact::Inode(InodeId((1 + number + file) << 8))));
                while file % 10 == 0 && !client.poll().await.is_empty() {}
            }
            assert_eq!(client.last.term, term);
        };
        futures::future::join_all((0..count).map(read)).await;

        env.sleep(2 * TERM).await;
        let mut stored = leases.table.lock().counts().1;
        assert!((most / 2..most).contains(&stored));
        while stored > 0 {
            Client::new(leases, READER).await;
            let left = leases.table.lock().counts().1;
            assert!((1..10_000).contains(&(stored - left)));
            stored = left;
        }
    }
}

/// Checks protocol GW8 and LE5.
#[tokio::test(start_paused = true)]
async fn a_full_table_still_protects_open_files() {
    let leases = &LeaseServer::new(&Env::seeded(1));
    leases.limit_to(0);
    let (mut client, file) = (
        Client::new(leases, READER).await,
        Fact::Inode(InodeId(1 << 8)),
    );
    assert!(!client.reads(&name("config")) && client.reads(&file));
    assert!(!client.poll().await.is_empty());
    // A lease that the client has kept is not ended again at once.
    assert!(client.reads(&file) && client.poll().await.is_empty());
}

/// Checks protocol GW8.
#[tokio::test(start_paused = true)]
async fn clients_that_all_create_in_one_directory_keep_their_terms() {
    for count in [200, 2000] {
        let leases = &LeaseServer::new(&Env::seeded(1));
        let (mut clients, left) = (Vec::new(), &std::cell::Cell::new(count));
        for number in 0..count {
            clients.push(Client::new(leases, ClientId(number)).await);
        }
        assert!(clients.iter().all(|it| it.reads(&name("config"))));
        let all = clients.into_iter().map(|mut client| async move {
            let (id, term, mut notices) = (client.id, client.last.term, 0);
            let create = async {
                drop(leases.change(author(id), vec![name(&id.to_string())]).await);
                left.set(left.get() - 1);
            };
            let follow = async {
                while left.get() > 0 {
                    notices += client.poll().await.len();
                }
            };
            futures::future::join(create, follow).await;
            assert_eq!(client.last.term, term);
            assert!((1..=65).contains(&notices), "{notices}");
        });
        futures::future::join_all(all).await;
    }
}
