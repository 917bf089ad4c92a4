//! The program `penstock-meta-fdb`: a metadata server on FoundationDB. `penstock meta` starts it.
//! It is a program of its own, because it does not start without FoundationDB's client library, and
//! needs libclang to be built.

use std::{io::Write as _, process::ExitCode, time::Duration};

use common::{env::Env, shutdown::Shutdown};
use kv::remote::RemoteKv;
use kv_fdb::Fdb;
use meta::{
    MetaConfig, Running, ServeError,
    backup::Progress,
    offline::{self, Job},
};

#[global_allocator]
static ALLOCATOR: common::counts::Counting<mimalloc::MiMalloc> =
    common::counts::Counting(mimalloc::MiMalloc);

fn main() -> ExitCode {
    if let [_, option, job] = &Vec::from_iter(std::env::args_os())[..]
        && option == "--job"
    {
        let done =
            run_job(job.as_encoded_bytes()).inspect_err(|error| say(&format!("penstock: {error}")));
        return ExitCode::from(u8::from(done.is_err()));
    }
    role::main::<MetaConfig>(|config, env, shutdown| Box::pin(serve(config, env, shutdown)))
}

async fn serve(config: MetaConfig, env: Env, shutdown: Shutdown) -> Result<Running, ServeError> {
    let opened = config.open_foundationdb(Fdb::open)?;
    let (store, closing) = (
        meta::server::Store::remote(&env, opened.clone()),
        env.clone(),
    );
    let close = Box::pin(async move { opened.close(&closing).await });
    meta::serve_remote(config, env, store, close, shutdown).await
}

fn say(text: &str) {
    let _is_closed = writeln!(std::io::stderr(), "{text}").is_err();
}

/// Runs a command for `penstock admin`, and ends with that program.
fn run_job(text: &[u8]) -> Result<(), offline::Error> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    common::private::restrict_new_files();
    let (config, job): (MetaConfig, Job) = serde_json::from_slice(text)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let (env, progress, opened) = (
            Env::real(),
            Progress::default(),
            config.open_foundationdb(Fdb::open)?,
        );
        let mut work = Box::pin(offline::run(
            &env,
            &config,
            RemoteKv::new(&env, opened.clone()),
            job,
            &progress,
            &say,
        ));
        let done = loop {
            match env.timeout(Duration::from_secs(10), &mut work).await {
                Ok(done) => break done,
                Err(_) => say(&format!("  {} records read so far", progress.so_far().0)),
            }
        };
        drop(work);
        opened.close(&env).await;
        done
    })
}
