//! The metrics of a process, as its admin port returns them.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    net::TcpStream,
    time::Duration,
};

use crate::wait;

/// How long no request may end before the process counts as quiet.
const QUIET: Duration = Duration::from_millis(150);

/// A number of requests for each method.
pub type Calls = BTreeMap<String, u64>;

/// The requests that this process has sent to servers.
pub fn calls(admin_address: &str) -> Calls {
    page(admin_address).lines().filter_map(call).collect()
}

/// All metrics of a process as text.
pub fn page(admin_address: &str) -> String {
    get(admin_address, "/metrics").expect("the admin port answers")
}

/// The answer of an admin port to a request for this path.
///
/// # Errors
/// When the port is not open.
pub fn get(admin_address: &str, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(admin_address)?;
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {admin_address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    io::read_to_string(stream)
}

/// The sum of the metrics of a process whose names and labels begin with `name`.
pub fn sum(admin_address: &str, name: &str) -> f64 {
    let value = |line: &str| {
        line.strip_prefix(name)?
            .rsplit_once(' ')?
            .1
            .parse::<f64>()
            .ok()
    };
    page(admin_address).lines().filter_map(value).sum()
}

/// The requests that a process has sent, once no request has ended for a moment.
pub fn calls_when_quiet(admin_address: &str) -> Calls {
    let mut before = calls(admin_address);
    loop {
        wait::pause(QUIET);
        let now = calls(admin_address);
        if now == before {
            return now;
        }
        before = now;
    }
}

/// Reads `net_call_seconds_count{method="meta.open"} 3`.
fn call(line: &str) -> Option<(String, u64)> {
    let rest = line.strip_prefix("net_call_seconds_count{method=\"")?;
    let (method, count) = rest.split_once("\"} ")?;
    // A mount always waits for notices.
    let is_counted = method != "meta.follow";
    is_counted.then_some((method.to_owned(), count.trim().parse().ok()?))
}
