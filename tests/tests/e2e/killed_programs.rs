//! Programs that read can be ended while they wait for servers that do not answer.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use tests::{cluster::Cluster, process, run, wait};

/// The time until a program has ended after its signal. The mount answers after 1 to 2 s. Without
/// that, it would be the time limit of the operation, 60 s.
const END_LIMIT: Duration = Duration::from_secs(10);

/// How long a program runs before the signal, so that it waits for the mount.
const START: Duration = Duration::from_millis(500);

/// A program with a handler for a signal. It fails if the signal ends its system call.
const PATIENT: &str = "
import os, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: None)
print('ready', flush=True)
os.stat(sys.argv[1])
";

fn start_patient(file: &str) -> Child {
    let mut python = Command::new("python3");
    python.args(["-c", PATIENT, file]).stdout(Stdio::piped());
    let mut child = python.spawn().expect("it is installed");
    let output = child.stdout.take().expect("it has a pipe");
    let mut line = String::new();
    let read = BufReader::new(output).read_line(&mut line);
    read.expect("it prints a line");
    child
}

#[test]
fn a_program_that_reads_can_be_ended_while_the_servers_do_not_answer() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let mount = cluster.mount();
    let (file, new) = (mount.join("file"), mount.join("new"));
    fs::write(&file, b"content").expect("the cluster works");
    // The kernel forgets everything.
    cluster.remount();
    let servers = ["mgmtd-1", "meta-1", "storage-1"].map(|name| cluster.pid(name));
    let all = |signal| servers.iter().for_each(|pid| process::signal(*pid, signal));
    let [mount, file, new] = [&mount, &file, &new].map(|path| path.display().to_string());

    all(Signal::STOP);
    let python = run::installed("python3").then(|| start_patient(&file));
    let programs: [(&str, &[&str], Signal); 4] = [
        ("ls", &["-l", &mount], Signal::INT),
        ("cat", &[&file], Signal::KILL),
        (
            "sh",
            &["-c", "ulimit -c 0; exec cat \"$0\"", &file],
            Signal::QUIT,
        ),
        ("stat", &[&new], Signal::TERM),
    ];
    let mut lasted = Vec::new();
    for (program, arguments, signal) in programs {
        // A shell that has started the tests in the background may have made them ignore signals.
        let mut command = Command::new("env");
        command.args(["--default-signal=INT,QUIT", program]);
        let started = command.args(arguments).spawn();
        let mut child = started.expect("the program is installed");
        wait::pause(START);
        if let Some(patient) = &python {
            process::signal(patient.id(), Signal::USR1);
        }
        let begin = wait::now();
        process::signal(child.id(), signal);
        wait::until(program, END_LIMIT, || match child.try_wait() {
            Ok(Some(status)) => Ok(status),
            other => Err(format!("{other:?} after {signal:?}")),
        });
        lasted.push(wait::now().duration_since(begin));
    }
    all(Signal::CONT);
    run::note(&format!("the programs have ended after {lasted:?}"));

    if let Some(mut patient) = python {
        let status = patient.wait().expect("it ends");
        assert!(status.success(), "a handled signal ended a stat");
    }
    // Nothing is left of the operations.
    assert_eq!(fs::read(&file).expect("it can be read"), b"content");
    fs::write(&new, b"new").expect("it can be written");
    fs::remove_file(&new).expect("it can be removed");
    assert_eq!(fs::read_dir(&mount).expect("a list").count(), 1);
}
