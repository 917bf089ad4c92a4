//! The metrics of a process, collected with the `metrics` crate. `/metrics` of the admin port
//! (`http`) returns them in the text format of Prometheus. Each crate declares the names of its
//! metrics once, in a file `metrics.rs`.

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::{
    counts::Count,
    sync::{Mutex, census},
};

/// Calls of the allocator that have returned memory.
const ALLOCATIONS: &str = "process_allocations_total";
/// Readings of the clock, without those of the runtime.
const CLOCK_READINGS: &str = "process_clock_readings_total";
/// How often locks of each type were taken since the metrics were last read. Only with
/// `PENSTOCK_COUNT_LOCKS=1`.
const LOCKS_TAKEN: &str = "process_locks_taken";
/// How often the busiest shared lock of each type was taken since the metrics were last read. Only
/// with `PENSTOCK_COUNT_LOCKS=1`.
const BUSIEST_LOCK_TAKEN: &str = "process_busiest_lock_taken";

/// Without buckets the exporter makes summaries. They took 15 MB of each process, and cannot be
/// added up across nodes.
const SECOND_BUCKETS: [f64; 12] = [
    3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0,
];
const COUNT_BUCKETS: [f64; 5] = [1.0, 4.0, 16.0, 64.0, 256.0];

static INSTALLED: Mutex<Option<PrometheusHandle>> = Mutex::new(None);

/// Installs the recorder of this process, or returns the existing one.
///
/// # Panics
/// When another recorder was installed before, which is a bug in the start-up order.
pub fn install() -> PrometheusHandle {
    census::start();
    let mut installed = INSTALLED.lock();
    installed
        .get_or_insert_with(|| {
            PrometheusBuilder::new()
                .set_buckets(&COUNT_BUCKETS)
                .and_then(|it| {
                    it.set_buckets_for_metric(
                        Matcher::Suffix("_seconds".to_owned()),
                        &SECOND_BUCKETS,
                    )
                })
                .and_then(PrometheusBuilder::install_recorder)
                .expect("nothing else in this process installs a recorder")
        })
        .clone()
}

/// Makes this process record no metrics, unless it has begun to. In a simulation, they would take a
/// seventh of the time.
pub fn disable() {
    INSTALLED
        .lock()
        .get_or_insert_with(|| PrometheusBuilder::new().build_recorder().handle());
}

/// Updates the metrics that are counted elsewhere.
pub(crate) fn collect() {
    ::metrics::counter!(ALLOCATIONS).absolute(Count::Allocations.total());
    ::metrics::counter!(CLOCK_READINGS).absolute(Count::ClockReadings.total());
    for (name, taken) in census::take() {
        ::metrics::gauge!(LOCKS_TAKEN, "type" => name).set(taken.all as f64);
        ::metrics::gauge!(BUSIEST_LOCK_TAKEN, "type" => name).set(taken.busiest as f64);
    }
}
