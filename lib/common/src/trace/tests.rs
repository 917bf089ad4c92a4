//! Checks what is logged about slow requests.

use std::io;

use tracing::subscriber::DefaultGuard;

use super::*;
use crate::sync::Mutex;

/// Collects the lines that tests of this thread log.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn start() -> (Self, DefaultGuard) {
        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .without_time()
            .with_writer(move || writer.clone())
            .finish();
        (log, tracing::subscriber::set_default(subscriber))
    }

    /// The lines since the last call.
    fn take(&self) -> Vec<String> {
        let bytes = std::mem::take(&mut *self.0.lock());
        let text = String::from_utf8(bytes).unwrap();
        text.lines().map(|line| line.trim().to_owned()).collect()
    }
}

fn expect(line: &str, parts: &[&str]) {
    for part in parts {
        assert!(line.contains(part), "`{part}` is not in: {line}");
    }
}

const CHUNK: Subject = Subject::Numbers(&["inode", "chunk"], [7, 3, 0]);

#[tokio::test(start_paused = true)]
async fn a_slow_request_is_logged_while_it_runs_and_when_it_ends() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let request = Request::new(&env, "write");
    let id = request.id.to_string();
    let work = async {
        {
            let _step = step("chunk lock", CHUNK);
            env.sleep(Duration::from_millis(300)).await;
        }
        let _step = step("successor", Subject::Peer("1.2.3.4:5".into()));
        env.sleep(Duration::from_millis(900)).await;
        assert_eq!(log.take().len(), 1, "logged while it runs");
        failed(&"no space");
    };
    let both = async {
        let other = async {
            env.sleep(Duration::from_millis(1100)).await;
            let running = log.0.lock().clone();
            let running = String::from_utf8(running).unwrap();
            let steps = "chunk lock 300 ms (inode 7, chunk 3); successor 700 ms so far (1.2.3.4:5)";
            expect(&running, &[&id, "still running", "took_ms=1000", steps]);
        };
        tokio::join!(work, other);
    };
    watch(&env, request, pin!(both)).await;
    let lines = log.take();
    assert_eq!(lines.len(), 1, "{lines:?}");
    let result = "result=\"no space\"";
    expect(
        &lines[0],
        &[
            &id,
            "has ended",
            "took_ms=1200",
            "successor 900 ms (",
            result,
        ],
    );
}

#[tokio::test(start_paused = true)]
async fn a_request_in_time_is_not_logged() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let wait = env.sleep(Duration::from_millis(990));
    watch(&env, Request::new(&env, "read"), pin!(wait)).await;
    assert!(log.take().is_empty());
    // Its last step blocked the thread, so the timer did not fire.
    let mut late = Request::new(&env, "read");
    late.started -= Duration::from_secs(2);
    watch(&env, late, pin!(async {})).await;
    assert_eq!(log.take().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_a_program_is_not_logged() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let work = async {
        waits_for_program();
        env.sleep(Duration::from_secs(60)).await;
    };
    watch(&env, Request::new(&env, "setlkw"), pin!(work)).await;
    assert!(log.take().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_that_is_dropped_is_logged_as_given_up() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let forever = pin!(std::future::pending::<()>());
    let hangs = watch(&env, Request::new(&env, "read"), forever);
    assert!(env.timeout(Duration::from_secs(3), hangs).await.is_err());
    let lines = log.take();
    assert_eq!(lines.len(), 2, "{lines:?}");
    expect(&lines[1], &["has ended", "took_ms=3000", "given up"]);
}

#[tokio::test(start_paused = true)]
async fn overlapping_steps_of_one_name_count_once() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let disk = async |from, until| {
        env.sleep(Duration::from_millis(from)).await;
        let _step = step("disk", Subject::Numbers(&["chunk"], [from, 0, 0]));
        env.sleep(Duration::from_millis(until - from)).await;
    };
    let reads = async {
        tokio::join!(disk(100, 300), disk(200, 600), disk(700, 1500));
    };
    watch(&env, Request::new(&env, "read"), pin!(reads)).await;
    let lines = log.take();
    expect(&lines[0], &["disk 800 ms so far (chunk 100)"]);
    expect(&lines[1], &["disk 1300 ms (chunk 700)"]);
}

#[tokio::test(start_paused = true)]
async fn a_storm_is_bounded_and_says_how_much_was_left_out() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let hang = async || {
        let hangs = pin!(env.sleep(Duration::from_secs(5)));
        watch(&env, Request::new(&env, "read"), hangs).await;
    };
    futures_join_all((0..50).map(|_| hang())).await;
    assert_eq!(log.take().len(), 20);
    env.sleep(Duration::from_secs(30)).await;
    let lines = log.take();
    assert_eq!(lines.len(), 1, "{lines:?}");
    expect(
        &lines[0],
        &["more slow requests than are logged", "left_out=80"],
    );
}

/// Runs all of them at the same time.
async fn futures_join_all<F: Future<Output = ()>>(all: impl Iterator<Item = F>) {
    let mut all: Vec<_> = all.map(Box::pin).collect();
    std::future::poll_fn(|context| {
        all.retain_mut(|one| one.as_mut().poll(context).is_pending());
        if all.is_empty() {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_request_for_several_names_them_and_one_for_a_single_one_has_its_id() {
    let (env, (log, _guard)) = (Env::seeded(1), Log::start());
    let mut ids: Vec<_> = (0..3).map(|_| TraceId::new(&env)).collect();
    ids.sort();
    let work = async {
        env.sleep(Duration::from_secs(2)).await;
        current_id()
    };
    let parts = &mut [&ids[..], &ids[..]].concat();
    let own = carry_all(&env, "update", parts, pin!(work)).await;
    assert!(own.is_some_and(|own| !ids.contains(&own)));
    let lines = log.take();
    let carried = format!("carries=[{}, {}, {}]", ids[0], ids[1], ids[2]);
    expect(&lines[0], &[&carried, &own.unwrap().to_string()]);
    for parts in [1, 2] {
        let inside = async { current() };
        let parts = &mut vec![ids[0]; parts];
        let single = carry_all(&env, "update", parts, pin!(inside)).await;
        assert_eq!(single, Current::Request(ids[0]));
    }
    assert_eq!(untraced(pin!(async { current() })).await, Current::Untraced);
    assert_eq!(current(), Current::None);
}

#[tokio::test]
async fn ids_are_read_as_they_are_written() {
    let (env, again) = (Env::seeded(5), Env::seeded(5));
    let id = TraceId::new(&env);
    assert_eq!(id, TraceId::new(&again));
    assert_ne!(id, TraceId::new(&env));
    assert_eq!(id.to_string().parse(), Ok(id));
    assert_eq!(id.to_string().len(), 16);
    for wrong in ["", "0000000000000000", "+123456789abcdef", "1234"] {
        assert_eq!(wrong.parse::<TraceId>(), Err(NoTraceId), "{wrong}");
    }
}
