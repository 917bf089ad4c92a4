//! `penstock top`: who causes the load of the cluster (protocol OP31).

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use clap::Args as ClapArgs;
use common::env::Env;
use crossterm::{
    cursor,
    event::{self, Event, KeyCode, KeyModifiers},
    execute, queue,
    style::{Print, PrintStyledContent, Stylize as _},
    terminal::{self, ClearType},
};
use types::{
    rpc::mgmtd::GetTop,
    usage::{Load, Top},
};

use crate::{
    cluster::{self, Cluster, ClusterArgs},
    error, out,
};

/// How often the screen is renewed.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this time, each client has learned that it is watched, and has sent a report with its
/// quotas.
const SETTLED: Duration = Duration::from_secs(14);
/// The rows of each table if the output is no terminal.
const ROWS: usize = 10;

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
Shows what programs ask of their mounts, of rings and of the Python library, per second. Reads that
the page cache answers do not count. A control group is a pod of Kubernetes or a job of Slurm. Each
client reports its 8 largest entries of each table: every 10 s, and every 2 s while this command runs.
The load of quota directories is estimated from a sample of the files.

Keys: 1 to 5 show one table, 0 shows all, and q ends.

Examples:
  penstock top
  penstock top --once
  penstock top --json     {total, clients, programs, users, control_groups, quotas}")]
pub(crate) struct TopArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Watch for 14 s, print the tables, and exit. This is the default if the output is no
    /// terminal.
    #[arg(long)]
    once: bool,
    /// The same as JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &TopArgs) -> anyhow::Result<()> {
    let cluster = Cluster::open(env, &cluster::file(&args.cluster)?)?;
    let mut top = cluster.ask::<GetTop>(&()).await?;
    if !args.once && !args.json && io::stdout().is_terminal() {
        let _screen = Screen::open()?;
        return tokio::select! {
            ended = watch(env, &cluster, top) => ended,
            ended = common::shutdown::termination() => Ok(ended?),
        };
    }
    out::progress(&format!("watching for {} s", SETTLED.as_secs()));
    let until = env.now() + SETTLED;
    while env.now() < until {
        env.sleep(INTERVAL).await;
        top = cluster.ask::<GetTop>(&()).await?;
    }
    if args.json {
        return out::json(&top);
    }
    lines(&top, None, ROWS)
        .iter()
        .for_each(|(line, _)| out::say(line));
    Ok(())
}

/// The lines of all tables or of one, each with whether it is a heading.
fn lines(top: &Top, only: Option<usize>, rows: usize) -> Vec<(String, bool)> {
    let row = |name: &str, load: Load| {
        let [read, written] = [load.read_bytes, load.written_bytes].map(out::bytes);
        (
            format!("{read:>11} {written:>11} {:>9}  {name}", load.operations),
            false,
        )
    };
    let tables = [
        ("CLIENT", &top.clients),
        ("PROGRAM", &top.programs),
        ("USER", &top.users),
        ("CONTROL GROUP", &top.control_groups),
        ("QUOTA DIRECTORY", &top.quotas),
    ];
    let heading = |name: &str| {
        (
            format!(
                "{:>11} {:>11} {:>9}  {name}",
                "READ/s", "WRITTEN/s", "OPS/s"
            ),
            true,
        )
    };
    let mut lines = vec![heading(""), row("all clients", top.total)];
    for (index, (name, entries)) in tables.into_iter().enumerate() {
        if only.map_or(!entries.is_empty(), |only| only == index) {
            lines.push(heading(name));
            lines.extend(
                entries
                    .iter()
                    .take(rows)
                    .map(|(name, load)| row(name, *load)),
            );
        }
    }
    lines
}

/// The terminal is as before when this is dropped.
struct Screen;

impl Screen {
    fn open() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        let screen = Self;
        execute!(
            io::stdout(),
            terminal::EnterAlternateScreen,
            terminal::DisableLineWrap,
            cursor::Hide
        )?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let left = execute!(
            io::stdout(),
            cursor::Show,
            terminal::EnableLineWrap,
            terminal::LeaveAlternateScreen
        );
        // The terminal may be gone.
        let _gone = terminal::disable_raw_mode().and(left).is_err();
    }
}

async fn watch(env: &Env, cluster: &Cluster, mut top: Top) -> anyhow::Result<()> {
    let (mut only, mut failure) = (None, None);
    loop {
        draw(&top, only, failure.as_deref())?;
        let pressed = env.blocking(|| event::poll(INTERVAL)?.then(event::read).transpose());
        match pressed.await? {
            Some(Event::Key(key)) => match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return Ok(()),
                KeyCode::Char(digit @ '0'..='5') => {
                    only = (digit as usize).checked_sub('1' as usize)
                }
                _ => {}
            },
            Some(_) => {}
            None => match cluster.ask::<GetTop>(&()).await {
                Ok(new) => (top, failure) = (new, None),
                Err(error) => failure = Some(format!("NOT CURRENT: {}", error::text(&error))),
            },
        }
    }
}

fn draw(top: &Top, only: Option<usize>, failure: Option<&str>) -> io::Result<()> {
    let (width, height) = terminal::size()?;
    let (width, height) = (usize::from(width), usize::from(height));
    let tables = if only.is_some() { 1 } else { 5 };
    let mut lines = lines(
        top,
        only,
        (height.saturating_sub(3) / tables).saturating_sub(1).max(1),
    );
    let help = "penstock top    1 clients  2 programs  3 users  4 groups  5 quotas  0 all  q end";
    lines.insert(0, (failure.unwrap_or(help).to_owned(), false));
    let mut out = io::stdout().lock();
    for (row, (line, is_heading)) in (0..).zip(lines.into_iter().take(height)) {
        queue!(
            out,
            cursor::MoveTo(0, row),
            terminal::Clear(ClearType::CurrentLine)
        )?;
        if is_heading {
            queue!(out, PrintStyledContent(format!("{line:width$}").reverse()))?
        } else {
            queue!(out, Print(line))?
        }
    }
    queue!(out, terminal::Clear(ClearType::FromCursorDown))?;
    out.flush()
}
