//! Movers code the files of filesets (protocol EC11).

use std::{fs, time::Duration};

use tests::{metrics, wait};

use crate::support::World;

#[test]
fn the_bytes_of_a_conversion_pass_through_the_mover() {
    let world = World::new(&["--storage", "3"]);
    let (cluster, bytes) = (
        &world.cluster,
        Vec::from_iter((0..5_000_000_u32).map(|it| (it % 251) as u8)),
    );
    let create = ["admin", "chain", "create", "--code", "2+1", "--table", "2"];
    cluster.command(&create).expect_ok("admin chain create");
    let top = cluster.mount().join("cold");
    fs::create_dir(&top).unwrap();
    fs::write(top.join("file"), &bytes).unwrap();
    let mut set = std::process::Command::new(tests::binary::path());
    tests::run::run(
        set.args(["fileset", "set", "--table", "2", "--after", "1s"])
            .arg(&top),
    )
    .expect_ok("fileset set");
    wait::until("the conversion", Duration::from_secs(60), || {
        let shown = cluster
            .command(&["admin", "file", "show", "/cold/file"])
            .stdout;
        shown.contains("coded with").then_some(()).ok_or(shown)
    });
    assert!(
        metrics::sum(
            &cluster.service("meta-1").admin_address,
            "client_bytes_total"
        ) < 1e6
    );
    cluster.remount();
    assert!(fs::read(top.join("file")).unwrap() == bytes);
}
