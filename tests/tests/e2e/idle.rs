//! An idle cluster uses almost no resources.

use std::time::Duration;

use tests::{cluster::Cluster, process, run, wait};

const SHAPE: [&str; 4] = ["--storage", "3", "--replicas", "3"];
const MEMORY_LIMIT: u64 = 400 << 20;
/// Of all threads together, in a second. There are 175 for heartbeats and timers, and about 205 so
/// soon after the start. The probes (protocol GR2) add about 100.
const WAKE_UPS_LIMIT: f64 = 350.0;
/// The metadata server appends to its log twice a second (protocol NL3), which adds about 100.
const LOG_WAKE_UPS: f64 = 150.0;
/// A thread that spins is never woken. It would use several times as much as this.
const CPU_PERCENT_LIMIT: f64 = 10.0;
const WINDOW: Duration = Duration::from_secs(10);

#[test]
fn an_idle_cluster_is_cheap() {
    expect_cheap(&Cluster::up(&SHAPE), WAKE_UPS_LIMIT + LOG_WAKE_UPS);
}

#[test]
fn an_idle_cluster_without_a_log_on_its_chains_is_cheaper() {
    expect_cheap(&Cluster::with_local_namespace(&SHAPE), WAKE_UPS_LIMIT);
}

fn expect_cheap(cluster: &Cluster, wake_ups_limit: f64) {
    cluster.wait_all_serving();
    let mut pids = cluster.pids();
    pids.push(cluster.serving_pid());
    let cpu = || {
        pids.iter()
            .copied()
            .map(process::cpu_time)
            .sum::<Duration>()
    };
    let wake_ups = || pids.iter().copied().map(process::wake_ups).sum::<u64>();
    let (begin, cpu_before, wake_ups_before) = (wait::now(), cpu(), wake_ups());
    wait::pause(WINDOW);
    let elapsed = wait::now().duration_since(begin).as_secs_f64();
    let percent = (cpu() - cpu_before).as_secs_f64() * 100.0 / elapsed;
    let rate = wake_ups().saturating_sub(wake_ups_before) as f64 / elapsed;
    let memory: u64 = pids.iter().copied().map(process::memory_bytes).sum();
    run::note(&format!(
        "idle: {} MiB, {rate:.0} wake-ups per second, {percent:.1} % of one core",
        memory >> 20
    ));
    assert!(memory <= MEMORY_LIMIT, "{} MiB of memory", memory >> 20);
    assert!(
        rate > 0.0 && rate <= wake_ups_limit,
        "{rate:.0} wake-ups per second"
    );
    assert!(percent <= CPU_PERCENT_LIMIT, "{percent:.1} % of a core");
}
