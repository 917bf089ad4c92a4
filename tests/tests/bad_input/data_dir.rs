//! Data directories that a process must refuse.

use std::{fs, path::Path, process::Command, time::Duration};

use tests::{
    binary,
    run::{self, Ended},
    wait,
};

fn config(dir: &Path, role: &str) -> String {
    let path = dir.join(format!("{role}.toml"));
    let text = format!(
        "node_id = 1\nopen = true\nlisten = \"127.0.0.1:0\"\nadmin_listen = \"127.0.0.1:0\"\ndata = \"{}\"\n",
        dir.join("data").display()
    );
    let manager = if role == "mgmtd" {
        ""
    } else {
        "mgmtd = [\"127.0.0.1:1\"]\n"
    };
    fs::write(&path, text + manager).expect("a file can be written");
    path.display().to_string()
}

/// Runs a role that must refuse to start. If it starts anyway, the time limit ends it.
fn refused(role: &str, config: &str) -> Ended {
    run::run(
        Command::new("timeout")
            .arg("20")
            .arg(binary::path())
            .args([role, "--config", config]),
    )
}

/// An archive with the names, bytes, modes and times of all that is in a directory.
fn archive(dir: &Path) -> Vec<u8> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sort=name", "."]).current_dir(dir);
    let output = tar.output().expect("tar starts");
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[test]
fn a_data_directory_of_another_version_is_refused_and_not_changed() {
    for (role, older) in [("mgmtd", 3), ("meta", 7), ("storage", 1)] {
        for format in [older, 999] {
            let dir = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
            let data = dir.path().join("data");
            let version = format!("penstock {role} {format}");
            fs::create_dir(&data).expect("a directory can be made");
            for (name, text) in [("VERSION", version.as_str()), ("LOCK", "0")] {
                fs::write(data.join(name), format!("{text}\n")).expect("a file can be written");
            }
            let file = dir.path().join("config.toml");
            fs::rename(config(dir.path(), role), &file).expect("a file can be renamed");
            let before = archive(dir.path());
            let top = dir.path().display().to_string();
            for ended in [
                refused(role, &file.display().to_string()),
                run::penstock([role, "--data", &top, "--name", "new", "--no-start"]),
            ] {
                ended.expect_error(1, &[&format!("`{version}`"), "use the release"]);
            }
            assert!(archive(dir.path()) == before, "`{version}` was changed");
        }
    }
}

#[test]
fn a_foreign_directory_is_not_changed() {
    let dir = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    fs::create_dir(dir.path().join("data")).expect("a directory can be made");
    fs::write(dir.path().join("data/thesis.tex"), "x").expect("a file can be written");
    let ended = refused("storage", &config(dir.path(), "storage"));
    ended.expect_error(1, &["not a data directory of Penstock"]);
    let data = dir.path().join("data").display().to_string();
    run::penstock(["dev", "up", "--data", &data]).expect_error(1, &["holds no cluster", "--data"]);
}

/// Checks protocol AU26.
#[test]
fn a_new_server_without_a_key_does_not_start_unless_it_is_declared_open() {
    for role in ["mgmtd", "meta", "storage"] {
        let dir = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
        let config = config(dir.path(), role);
        let text = fs::read_to_string(&config).expect("it exists");
        fs::write(&config, text.replace("open = true\n", "")).expect("it can be written");
        refused(role, &config).expect_error(1, &["has no `key`", "open = true"]);
        assert!(
            !dir.path().join("data").exists(),
            "the next start would not be the first"
        );
    }
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let dir = tempfile::tempdir_in(binary::scratch()).expect("a directory can be made");
    let config = config(dir.path(), "mgmtd");
    let mut first = Command::new(binary::path())
        .args(["mgmtd", "--config", &config])
        .stderr(fs::File::create(dir.path().join("log")).expect("a file can be made"))
        .spawn()
        .expect("the manager starts");
    wait::until(
        "the manager to take its directory",
        Duration::from_secs(20),
        || {
            let owner =
                fs::read_to_string(dir.path().join("data/LOCK")).map_err(|e| e.to_string())?;
            if owner.trim() == first.id().to_string() {
                Ok(())
            } else {
                Err(owner)
            }
        },
    );
    let ended = refused("mgmtd", &config);
    first.kill().expect("our own child can be killed");
    first.wait().expect("it ends");
    ended.expect_error(1, &[&format!("in use by process {}", first.id())]);
}
