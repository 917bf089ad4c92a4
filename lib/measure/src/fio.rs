//! Runs fio as the reference: the speed that the disk gives a program which only does I/O.
//!
//! fio writes to a file that was completely written before, or to a new file if the measured
//! program also creates new ones. It reads the same files as the measured program, because the
//! speed of a virtual disk can depend on the location of a file.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
};

use serde_json::Value;
use tokio::process::Command;

use crate::{Failure, LARGE_BYTES};

/// The version of fio.
///
/// # Errors
/// When fio is not installed. The error says how to install it.
pub fn version() -> Result<String, Failure> {
    let output = std::process::Command::new("fio").arg("--version").output();
    match output {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        }
        _ => Err("fio is not installed; `apt install fio` or `dnf install fio` does that".into()),
    }
}

/// A workload for fio.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The value of fio's option `--rw`.
    pub kind: &'static str,
    /// The size of a request.
    pub block_bytes: u32,
    /// The number of requests under way.
    pub depth: u32,
    /// fdatasync is called after this many writes; 0 means never, so that nothing is durable.
    pub sync_every: u32,
    /// Whether the requests go through the page cache, one at a time. Then the file is read or
    /// written once from start to end, and synced after a write.
    pub is_cached: bool,
}

/// The files that fio uses.
#[derive(Clone, Debug)]
pub enum FioFiles {
    /// A file that was completely written before.
    Prepared,
    /// A new file with preallocated space (fallocate(2)), which is written once from start to end.
    New,
    /// Like `New`, and the file is synced at the end.
    NewSynced,
    /// These existing files, for reading.
    Of(Vec<PathBuf>),
}

/// The result of a run of fio.
#[derive(Clone, Copy, Debug)]
pub struct Raw {
    /// Requests per second.
    pub operations_per_second: f64,
    /// Processor time per request, in microseconds.
    pub cpu_microseconds: f64,
    /// The median latency.
    pub half_microseconds: f64,
    /// The 99th percentile of the latency.
    pub most_microseconds: f64,
}

/// Runs fio on one file.
#[derive(Debug)]
pub struct Fio {
    file: PathBuf,
    size: u64,
    seconds: u64,
}

impl Fio {
    /// Uses a file of `size` bytes. Each measurement takes this many seconds.
    pub fn new(file: PathBuf, size: u64, seconds: u64) -> Self {
        Self {
            file,
            size,
            seconds,
        }
    }

    /// Writes the whole file once.
    ///
    /// # Errors
    /// When fio fails.
    pub async fn lay_out(&self) -> Result<(), Failure> {
        let job = Job {
            kind: "write",
            block_bytes: LARGE_BYTES,
            depth: 16,
            sync_every: 0,
            is_cached: false,
        };
        self.start(job, &[&self.file], &["--end_fsync=1".to_owned()])
            .await?;
        Ok(())
    }

    /// Removes the file.
    ///
    /// # Errors
    /// When the operating system returns an error.
    pub fn remove(&self) -> io::Result<()> {
        remove(&self.file)
    }

    /// Runs a measurement.
    ///
    /// # Errors
    /// When fio fails.
    pub async fn run(&self, job: Job, files: &FioFiles) -> Result<Raw, Failure> {
        let time = if job.is_cached {
            vec!["--end_fsync=1".to_owned()]
        } else {
            vec![
                "--time_based".to_owned(),
                format!("--runtime={}", self.seconds),
            ]
        };
        let report = match files {
            FioFiles::Prepared => self.start(job, &[&self.file], &time).await?,
            FioFiles::Of(files) => {
                let files: Vec<&PathBuf> = files.iter().collect();
                self.start(job, &files, &time).await?
            }
            FioFiles::New | FioFiles::NewSynced => {
                let file = self.file.with_extension("new");
                remove(&file)?;
                let mut new = vec!["--fallocate=native".to_owned()];
                if matches!(files, FioFiles::NewSynced) {
                    new.push("--end_fsync=1".to_owned());
                }
                let report = self.start(job, &[&file], &new).await;
                remove(&file)?;
                report?
            }
        };
        result(&report, job).ok_or_else(|| "the report of fio is not as expected".into())
    }

    async fn start(&self, job: Job, files: &[&PathBuf], more: &[String]) -> Result<Value, Failure> {
        let files: Vec<String> = files
            .iter()
            .map(|file| file.display().to_string())
            .collect();
        let mut command = Command::new("fio");
        command
            .arg("--name=raw")
            .arg(format!("--filename={}", files.join(":")))
            .arg(format!("--size={}", self.size))
            .arg(format!("--rw={}", job.kind))
            .arg(format!("--bs={}", job.block_bytes))
            .arg(format!("--iodepth={}", job.depth))
            .args(if job.is_cached {
                ["--ioengine=psync", "--direct=0"]
            } else {
                ["--ioengine=io_uring", "--direct=1"]
            })
            .arg("--output-format=json")
            // fio uses threads of one process, so that killing the process ends all of them.
            .arg("--thread")
            // Blocks are chosen as the measured program does it: a block can be chosen more than
            // once, and each run chooses others.
            .args(["--norandommap", "--randrepeat=0"])
            .args(["--lat_percentiles=1", "--percentile_list=50:99"])
            .args(more);
        if job.sync_every > 0 {
            command.arg(format!("--fdatasync={}", job.sync_every));
        }
        // When the benchmark is interrupted, fio must not continue to fill the disk.
        command.stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("fio failed: {stderr}{stdout}").into());
        }
        // There can be warnings before the report.
        let report = stdout.find('{').map_or("", |start| &stdout[start..]);
        Ok(serde_json::from_str(report)?)
    }
}

fn result(report: &Value, job: Job) -> Option<Raw> {
    let report = report.pointer("/jobs/0")?;
    let number = |path: &str| report.pointer(path)?.as_f64();
    let side = if job.kind.ends_with("read") {
        "read"
    } else {
        "write"
    };
    let rate = number(&format!("/{side}/iops"))?;
    let cpu_percent = number("/usr_cpu")? + number("/sys_cpu")?;
    let within = |percent: &str| {
        let nanos = number(&format!("/{side}/lat_ns/percentile/{percent}"));
        nanos.map(|nanos| nanos / 1000.0)
    };
    Some(Raw {
        operations_per_second: rate,
        cpu_microseconds: cpu_percent / 100.0 * 1e6 / rate,
        half_microseconds: within("50.000000")?,
        most_microseconds: within("99.000000")?,
    })
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
