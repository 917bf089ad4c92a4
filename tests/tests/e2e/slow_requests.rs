//! A request that hangs is found: from the log of the mount to the node that does not answer.

use std::{fs, process::Command, time::Duration};

use serde::Deserialize;
use tests::{cluster::Cluster, wait};

/// How long it may take until all processes have logged a request, each a second after it got it.
const LOG_LIMIT: Duration = Duration::from_secs(10);

/// One element of `admin trace --json`.
#[derive(Debug, Deserialize)]
struct Line {
    log: String,
    trace: String,
    text: String,
}

fn trace(cluster: &Cluster, id: &[&str]) -> Vec<Line> {
    let args = [&["admin", "trace", "--json"], id].concat();
    let ended = cluster.command(&args).expect_ok("admin trace");
    serde_json::from_str(&ended.stdout).expect("admin trace --json is as documented")
}

fn signal(cluster: &Cluster, services: [&str; 2], signal: &str) {
    for service in services {
        let ended = cluster.dev(&["kill", service, "--signal", signal]);
        ended.expect_ok("dev kill");
    }
}

#[test]
fn a_slow_write_leads_to_the_node_that_hangs() {
    // The open must not wait for the chain that hangs.
    let cluster = Cluster::with_local_namespace(&["--chains", "1"]);
    let file = cluster.mount().join("slow");
    fs::write(&file, b"before").expect("the cluster works");
    let chain = cluster.chains().remove(0);
    let names: Vec<String> = chain
        .targets
        .iter()
        .map(|target| format!("storage-{}", target.node))
        .collect();
    let hung = &names[2];
    // The manager is stopped as well: it would soon take the node out of the chain, which ends the
    // wait.
    let stopped = ["mgmtd-1", hung];
    signal(&cluster, stopped, "STOP");
    let script = format!("printf after >> {}", file.display());
    let mut writer = Command::new("sh")
        .args(["-c", &script])
        .spawn()
        .expect("sh is installed");
    // From the mount's log to an id, and from the id to the last process that waits.
    let lines = wait::until("the slow write in the logs", LOG_LIMIT, || {
        let slow = trace(&cluster, &[]);
        let hangs = |line: &&Line| {
            let parts = ["still running", "storage.update"];
            line.log == "mount" && parts.iter().all(|part| line.text.contains(part))
        };
        let write = slow.iter().find(hangs);
        let id = write.ok_or(format!("{slow:?}"))?.trace.clone();
        let lines = trace(&cluster, &[&id]);
        let has = |name: &String| lines.iter().any(|line| line.log == *name);
        if has(&names[0]) && has(&names[1]) {
            Ok(lines)
        } else {
            Err(format!("{lines:?}"))
        }
    });
    signal(&cluster, stopped, "CONT");
    let written = writer.wait().expect("the writer ends");
    assert!(written.success());
    assert_eq!(fs::read(&file).expect("it is there"), b"beforeafter");
    assert!(lines.iter().all(|line| line.log != *hung), "{lines:?}");
    let shown = cluster
        .command(&["admin", "trace", &lines[0].trace])
        .expect_ok("admin trace");
    let address = cluster.service(hung).address;
    let waits = format!("so far ({address})");
    let names_it = |line: &Line| line.log == names[1] && line.text.contains(&waits);
    assert!(lines.iter().any(names_it), "{lines:?}");
    let named = format!("({address}, storage node {})", chain.targets[2].node);
    assert!(shown.stdout.contains(&named), "{}", shown.stdout);
}
