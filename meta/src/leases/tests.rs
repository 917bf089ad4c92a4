//! Leases of several clients on names and attributes, with the clock of the test.

mod simulation;
mod writers;

use std::pin::pin;

use futures::FutureExt as _;
use types::{id::InodeId, lease::CUT_OFF};

use super::*;
use crate::leases::Opened;

const READER: ClientId = ClientId(1);
const WRITER: ClientId = ClientId(2);
const DIRECTORY: InodeId = InodeId(5);

fn author(client: ClientId) -> Option<Author> {
    Some(Author {
        client,
        deadline: Env::real().now() + Duration::from_secs(1000),
        expected: None,
        reading: Reading::Attributes,
    })
}

fn name(text: &str) -> Fact {
    Fact::Name(DIRECTORY, text.into())
}

/// A client that polls when the test says so.
struct Client<'a> {
    leases: &'a LeaseServer,
    id: ClientId,
    last: PollReply,
    has_reported: bool,
}

impl<'a> Client<'a> {
    async fn new(leases: &'a LeaseServer, id: ClientId) -> Self {
        let last = leases.poll(id, PollRequest::default()).await;
        Self {
            leases,
            id,
            last,
            has_reported: false,
        }
    }

    /// Confirms the notices that it has, and waits for more. Returns those.
    async fn poll(&mut self) -> Vec<Fact> {
        let request = PollRequest {
            term: self.last.term,
            confirmed: self.last.last,
            open: Vec::new(),
            ends: false,
            has_reported: self.has_reported,
        };
        self.last = self.leases.poll(self.id, request).await;
        self.last.notices.clone()
    }

    fn reads(&self, fact: &Fact) -> bool {
        let ticket = self.leases.ticket();
        self.leases
            .grant(self.id, ticket, std::slice::from_ref(fact))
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
    assert!(!leases.grant(ClientId(9), leases.ticket(), &[name("a")]));

    let mut change = pin!(leases.announce(author(WRITER), vec![name("b")]));
    assert!(change.as_mut().now_or_never().is_none());
    // While it is under way, others must not keep answers about the name or the whole directory. Other names are not concerned.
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
    let own = leases.announce(author(WRITER), vec![Fact::Inode(InodeId(7))]);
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
    drop(leases.announce(author(WRITER), vec![name("a")]).await);
    assert_eq!(env.now() - begun, TERM + MARGIN);
    assert!(again.poll().now_or_never().is_none());
    assert!(again.reads(&name("a")));
    // It ends in order, so that no change waits.
    let end = PollRequest {
        term: again.last.term,
        confirmed: 0,
        open: Vec::new(),
        ends: true,
        has_reported: false,
    };
    leases.poll(READER, end).await;
    let changed = leases.announce(author(WRITER), vec![name("a")]);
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
        leases.follow(earlier);
        let begun = env.now();
        drop(leases.announce(author(WRITER), vec![name("a")]).await);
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
        let mut change = pin!(leases.announce(author(WRITER), vec![fact]));
        while change.as_mut().now_or_never().is_none() {
            let polled = reader.poll().now_or_never();
            notices.extend(polled.unwrap_or_default());
        }
    }
    assert_eq!(notices.last(), Some(&Fact::Names(DIRECTORY)));
    assert!(notices.len() < 70, "{}", notices.len());
    assert_eq!(leases.table.lock().counts(), (0, 0));
}

/// What a reader has asked for before the lease was given must not be kept.
#[tokio::test(start_paused = true)]
async fn a_write_lease_ends_what_others_are_reading() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let _clients = (
        Client::new(&leases, WRITER).await,
        Client::new(&leases, READER).await,
    );
    let (file, session) = (InodeId(300), SessionId(1));
    let reading = leases.ticket();
    assert!(leases.grant_write_lease(
        WRITER,
        Opened {
            inode: file,
            session
        },
        false
    ));
    assert!(!leases.grant(READER, reading, &[Fact::Inode(file)]));
    assert!(leases.grant(WRITER, reading, &[Fact::Inode(file)]));
}

/// Protocol DU8.
#[tokio::test(start_paused = true)]
async fn a_client_is_asked_before_it_removes_a_file_that_it_does_not_expect() {
    let leases = LeaseServer::new(&Env::seeded(1));
    let mut writer = Client::new(&leases, WRITER).await;
    let (file, attributes) = (InodeId(7), Fact::Inode(InodeId(7)));
    let removal = || vec![attributes.clone(), Fact::File(file)];
    assert!(writer.reads(&attributes));
    let expects = author(WRITER).map(|author| Author {
        expected: Some(file),
        ..author
    });
    assert!(leases.announce(expects, removal()).now_or_never().is_some());

    let mut change = pin!(leases.announce(author(WRITER), removal()));
    assert!(change.as_mut().now_or_never().is_none());
    assert_eq!(writer.poll().await, [Fact::File(file)]);
    assert!(writer.poll().now_or_never().is_none());
    let announced = change.now_or_never().unwrap();
    assert!(!writer.reads(&attributes));
    drop(announced);
    assert!(writer.reads(&attributes));
}

/// Protocol LE5.
#[tokio::test(start_paused = true)]
async fn a_lease_goes_on_while_the_client_has_one_of_its_files_open() {
    let (file, neighbour) = (InodeId(7), Fact::Inode(InodeId(8)));
    for is_open in [false, true] {
        let leases = LeaseServer::new(&Env::seeded(1));
        let mut reader = Client::new(&leases, READER).await;
        assert!(reader.reads(&Fact::Inode(file)));
        let notify = |fact: &Fact| {
            let change = leases.announce(author(WRITER), vec![fact.clone()]);
            change.now_or_never().is_none()
        };
        // These changes do not wait for their notices to be confirmed.
        (0..100).for_each(|_| assert!(notify(&neighbour)));
        assert_eq!(reader.poll().await.last(), Some(&neighbour.lease()));
        let request = PollRequest {
            term: reader.last.term,
            confirmed: reader.last.last,
            open: Vec::from_iter(is_open.then_some((file, None))),
            ..PollRequest::default()
        };
        leases.note_open_files(READER, None, &request);
        assert!(leases.poll(READER, request).now_or_never().is_none());
        assert_eq!(
            [notify(&neighbour), notify(&Fact::File(file))],
            [is_open; 2]
        );
    }
}
