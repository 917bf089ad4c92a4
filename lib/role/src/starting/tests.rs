//! The order of the end, and what happens when a task panics or does not end.

use common::{sync::Mutex, worker::Next};
use net::Router;

use super::*;

/// What has ended, in order.
type Ended = Arc<Mutex<Vec<&'static str>>>;

async fn listen(env: &Env, shutdown: &Shutdown) -> Starting {
    let addresses = Addresses {
        managers: &[],
        listen: "127.0.0.1:0",
        advertise: &[],
        admin: "127.0.0.1:0",
        name: "",
        pages: &[],
    };
    let endpoint = crate::tcp_endpoint(env, None);
    let readiness = Readiness::default();
    let listening = Starting::listen(
        env,
        &endpoint,
        addresses,
        Arc::new(Router::new()),
        &readiness,
        shutdown,
    );
    listening.await.unwrap()
}

#[tokio::test]
async fn tasks_end_before_the_role_closes_its_data() {
    let (env, shutdown, ended) = (Env::real(), Shutdown::new(), Ended::default());
    let mut starting = listen(&env, &shutdown).await;
    let (mut signal, task, close) = (shutdown.signal(), ended.clone(), ended.clone());
    let timer = env.clone();
    starting.spawn("task", async move {
        signal.wait().await;
        timer.sleep(Duration::from_millis(50)).await;
        task.lock().push("task");
    });
    let running = starting.run(async move { close.lock().push("data") });
    assert!(!running.address().ends_with(":0"));
    shutdown.trigger();
    running.join().await;
    assert_eq!(*ended.lock(), ["task", "data"]);
}

/// A worker that panics, or has nothing to do.
struct Broken {
    panics: bool,
}

impl Worker for Broken {
    fn name(&self) -> &'static str {
        "broken"
    }

    async fn step(&mut self) -> Next {
        assert!(!self.panics, "a planted bug");
        Next::Done
    }

    fn status(&self) -> String {
        String::new()
    }
}

#[tokio::test]
async fn a_server_shuts_down_when_a_task_or_worker_panics() {
    let env = Env::real();
    let plant: [fn(&mut Starting, &Env); 3] = [
        |starting, _| starting.spawn("task", async { panic!("a planted bug") }),
        |starting, _| starting.start(Broken { panics: true }),
        |starting, env| starting.add([env.spawn("task", async { panic!("a planted bug") })]),
    ];
    for plant in plant {
        let shutdown = Shutdown::new();
        let mut starting = listen(&env, &shutdown).await;
        plant(&mut starting, &env);
        let running = starting.run(async {});
        let ended = env.timeout(Duration::from_secs(10), running.join()).await;
        assert!(ended.is_ok() && shutdown.signal().is_triggered());
    }
}

#[tokio::test]
async fn a_server_continues_when_a_worker_has_finished() {
    let (env, shutdown) = (Env::real(), Shutdown::new());
    let mut starting = listen(&env, &shutdown).await;
    starting.start(Broken { panics: false });
    let running = starting.run(async {});
    let ended = env.timeout(Duration::from_millis(100), running.join());
    assert!(ended.await.is_err() && !shutdown.signal().is_triggered());
    shutdown.trigger();
}

#[tokio::test]
async fn a_task_that_does_not_end_is_aborted_after_the_limit() {
    let (env, shutdown) = (Env::real(), Shutdown::new());
    let mut starting = listen(&env, &shutdown).await;
    starting.limit_tasks(Duration::from_millis(50));
    starting.spawn("task", std::future::pending());
    let running = starting.run(async {});
    shutdown.trigger();
    let ended = env.timeout(Duration::from_secs(10), running.join()).await;
    assert!(ended.is_ok(), "the server still runs");
}
