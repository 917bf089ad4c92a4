//! The write leases of 0.3.0 during an upgrade (protocol CL17).

use kv::KvError;
use types::lease::SILENCE_LIMIT;

use super::{
    super::recall::{CHECK_EVERY, RECALL_LIMIT},
    *,
};
use crate::leases::Opened;

const FILE: InodeId = InodeId(300);
const LEASED: Opened = Opened {
    inode: FILE,
    session: SessionId(1),
};

/// A request that opens the file, which its client repeats until it succeeds.
async fn open(env: &Env, leases: &LeaseServer) {
    loop {
        let patience = Patience::Needs(env.now() + RECALL_LIMIT * 2);
        match leases.recall(READER, &[FILE], patience).await {
            Ok(()) => return,
            Err(error) => assert!(matches!(error, KvError::Busy { .. }), "{error}"),
        }
    }
}

/// Runs `work` while a client renews its term and gives nothing back.
async fn while_polling<T>(client: &mut Client<'_>, work: impl Future<Output = T>) -> T {
    let polls = async {
        loop {
            client.poll().await;
        }
    };
    tokio::select! {
        done = work => done,
        never = polls => never,
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_lease_is_given_back_before_others_see_the_file() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let mut writer = Client::new(&leases, WRITER).await;
    assert!(leases.assumes(WRITER, LEASED));
    assert!(leases.has_other_writer(FILE, READER) && !leases.has_other_writer(FILE, WRITER));
    assert!(!leases.has_other_writer(InodeId(301), READER));

    let mut opened = pin!(open(&env, &leases));
    assert!(opened.as_mut().now_or_never().is_none());
    assert_eq!(writer.poll().await, [Fact::Written(FILE, LEASED.session)]);
    assert!(writer.poll().now_or_never().is_none());
    assert!(opened.as_mut().now_or_never().is_none());
    leases.take_back(WRITER, LEASED);
    assert!(opened.now_or_never().is_some());
    assert!(!leases.has_other_writer(FILE, READER));
}

#[tokio::test(start_paused = true)]
async fn the_lease_of_a_client_whose_chains_are_away_does_not_end() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let mut writer = Client::new(&leases, WRITER).await;
    let other = Opened {
        inode: InodeId(301),
        session: SessionId(2),
    };
    assert!(leases.assumes(WRITER, LEASED) && leases.assumes(WRITER, other));
    let requests = async {
        // Listings wait once for each client, and not for each file.
        let begun = env.now();
        for file in [FILE, FILE, other.inode] {
            assert_eq!(
                leases.recall(READER, &[file], Patience::Looks).await,
                Ok(())
            );
            assert_eq!(env.now() - begun, RECALL_LIMIT);
        }
        let opened = env.timeout(SILENCE_LIMIT * 10, open(&env, &leases));
        assert!(opened.await.is_err());
    };
    while_polling(&mut writer, requests).await;
    assert!(leases.has_other_writer(FILE, READER) && leases.has_other_writer(other.inode, READER));
}

#[tokio::test(start_paused = true)]
async fn the_lease_of_a_silent_client_ends_only_when_the_client_will_check_its_data() {
    for pause in [1, 4, 19, 22, 23, 30].map(Duration::from_secs) {
        let env = Env::seeded(1);
        let leases = LeaseServer::new(&env);
        let mut writer = Client::new(&leases, WRITER).await;
        let begun = env.now();
        writer.poll().await;
        assert!(leases.assumes(WRITER, LEASED));
        let opened = env.timeout_at(begun + pause, open(&env, &leases)).await;
        assert_eq!(opened.is_ok(), pause > SILENCE_LIMIT, "{pause:?}");
        assert!(env.now() - begun <= SILENCE_LIMIT + CHECK_EVERY);
        writer.poll().await;
        if opened.is_ok() {
            assert!(writer.last.away.is_some(), "{pause:?}");
        } else if pause > TERM {
            // It is asked again in its new term.
            assert!(open(&env, &leases).now_or_never().is_none());
            assert_eq!(writer.poll().await, [Fact::Written(FILE, LEASED.session)]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_was_suspended_gives_writers_time_to_come_back() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    let _writer = Client::new(&leases, WRITER).await;
    assert!(leases.assumes(WRITER, LEASED));
    env.sleep(SILENCE_LIMIT * 2).await;
    assert!(env.timeout(TERM, open(&env, &leases)).await.is_err());
    assert!(env.timeout(TERM, open(&env, &leases)).await.is_ok());
}

/// A writer comes back late after a restart, and then reports the length of a file that it has
/// closed before (seed 40999 of the simulation with files).
#[tokio::test(start_paused = true)]
async fn a_new_server_assumes_leases_until_their_client_has_reported_everything() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    leases.succeed(vec![WRITER]);
    assert!(leases.has_earlier(READER) && !leases.has_earlier(WRITER));
    env.sleep(CUT_OFF).await;
    let mut writer = Client::new(&leases, WRITER).await;
    // Its chains are away for long.
    while_polling(&mut writer, env.sleep(SILENCE_LIMIT * 3)).await;
    assert!(leases.has_earlier(READER));
    leases.assume_earlier(WRITER, FILE);
    let mut opened = pin!(open(&env, &leases));
    assert!(opened.as_mut().now_or_never().is_none());
    let notices = writer.poll().await;
    let [Fact::Written(FILE, asked)] = notices[..] else {
        panic!("{notices:?}");
    };
    // The session ends, but the client has written more with another one (seed 16).
    leases.take_back(WRITER, LEASED);
    assert!(opened.as_mut().now_or_never().is_none());
    leases.take_back(
        WRITER,
        Opened {
            inode: FILE,
            session: asked,
        },
    );
    assert!(opened.now_or_never().is_some());
    leases.assume_earlier(WRITER, FILE);
    assert!(!leases.were_written(&[FILE], READER, leases.ended_leases()));
    // A transaction that began before the last report has to run again.
    let begun = leases.ended_leases();
    writer.has_reported = true;
    writer.poll().await;
    assert!(!leases.has_earlier(READER) && leases.were_written(&[InodeId(7)], READER, begun));
}

#[tokio::test(start_paused = true)]
async fn a_new_server_waits_as_long_for_a_silent_client_as_its_predecessor() {
    let env = Env::seeded(1);
    let leases = LeaseServer::new(&env);
    leases.succeed(vec![WRITER]);
    let begun = env.now();
    leases.assume_earlier(WRITER, FILE);
    open(&env, &leases).await;
    assert!((SILENCE_LIMIT..=SILENCE_LIMIT + CHECK_EVERY).contains(&(env.now() - begun)));
    assert!(!leases.has_earlier(READER));
}

#[tokio::test(start_paused = true)]
async fn at_level_2_a_new_server_assumes_no_lease() {
    let leases = LeaseServer::new(&Env::seeded(1));
    leases.succeed(vec![WRITER]);
    assert!(leases.has_other_writer(FILE, READER));
    leases.end_recalls();
    assert!(!leases.has_other_writer(FILE, READER));
}
