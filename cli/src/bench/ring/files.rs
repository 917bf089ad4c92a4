//! Small files that are opened, read and closed one after the other, through a ring and through the
//! kernel.

use std::{
    fs::{self, File},
    os::{fd::AsFd as _, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use common::env::Env;
use futures::future::try_join_all;
use measure::{
    Failure, process,
    table::{Goal, Row, Unit},
};
use ring::{Direction, Io, RingOptions, Session};

use crate::out;

/// The size of a file, for example a sample of a training set.
const BYTES: u32 = 160_000;
/// The number of threads that create the files.
const WRITERS: u32 = 8;

/// How many files have this size together.
pub(super) fn fitting_into(mebibytes: u32) -> u32 {
    let count = (u64::from(mebibytes) << 20) / u64::from(BYTES);
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The files of the benchmark.
#[derive(Clone)]
struct Files {
    dir: Arc<PathBuf>,
    count: u32,
}

/// Measures files per second. The ratio is to the kernel's way.
pub(super) async fn measure(
    env: &Env,
    session: &Session,
    mount: &Path,
    count: u32,
    rounds: u32,
) -> Result<Row, Failure> {
    out::progress("creating small files");
    let files = Files {
        dir: Arc::new(mount.join("files")),
        count,
    };
    fs::create_dir(&*files.dir)?;
    let writers = (0..WRITERS).map(|first| {
        let files = files.clone();
        env.blocking(move || files.write(first))
    });
    try_join_all(writers).await?;
    let title = "160 KB files read; raw is the mount without the ring";
    let mut row = Row::new("files", title, Unit::Operations).goal(Goal::Ratio(1.0));
    for round in 1..=rounds {
        out::progress(&format!("small files, round {round}"));
        let (clock, files, session) = (env.clone(), files.clone(), session.clone());
        let rates = env.blocking(move || {
            let mut rates = [0.0; 2];
            // The order alternates.
            let order = if round.is_multiple_of(2) {
                [1, 0]
            } else {
                [0, 1]
            };
            for way in order {
                process::forget_cached(&files.dir)?;
                let begin = clock.now();
                if way == 0 {
                    files.read_through_ring(&session)?;
                } else {
                    files.read_through_kernel()?;
                }
                rates[way] = f64::from(files.count) / (clock.now() - begin).as_secs_f64();
            }
            Ok::<_, Failure>(rates)
        });
        let [ring, kernel] = rates.await?;
        row.add(ring, Some(kernel));
    }
    Ok(row)
}

impl Files {
    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("file-{number:08}"))
    }

    /// Creates every `WRITERS`th file.
    fn write(&self, first: u32) -> Result<(), Failure> {
        let content = vec![1; BYTES as usize];
        for number in (first..self.count).step_by(WRITERS as usize) {
            fs::write(self.path(number), &content)?;
        }
        Ok(())
    }

    fn read_through_kernel(&self) -> Result<(), Failure> {
        let mut content = vec![0; BYTES as usize];
        for number in 0..self.count {
            File::open(self.path(number))?.read_exact_at(&mut content, 0)?;
        }
        Ok(())
    }

    fn read_through_ring(&self, session: &Session) -> Result<(), Failure> {
        let ring = session.ring(&RingOptions::new(Direction::Read))?;
        let memory = session.allocate(BYTES as usize, None)?;
        let mut done = Vec::new();
        for number in 0..self.count {
            let file = File::open(self.path(number))?;
            let file = session.register(file.as_fd())?;
            ring.prepare(&Io {
                memory: &memory,
                memory_offset: 0,
                file: &file,
                file_offset: 0,
                length: u64::from(BYTES),
            })?;
            ring.submit()?;
            done.clear();
            ring.wait(&mut done, 1, 1, None)?;
            if done
                .first()
                .is_none_or(|done| done.result != i64::from(BYTES))
            {
                return Err(format!("the ring has returned {done:?}").into());
            }
        }
        Ok(())
    }
}
