//! What the admin port shows with and without a token (protocol AU27).

use std::fs;

use serde_json::Value;
use tests::{cluster::Cluster, metrics, run, wait};

use super::jobs::{LIMIT, admin};

#[test]
fn paths_and_clients_need_the_token_of_a_listed_key() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let (mount, address) = (cluster.mount(), cluster.service("mgmtd-1").admin_address);
    for (name, setting) in [
        ("private-trash", "--trash=1d"),
        ("private-quota", "--max-files=20"),
    ] {
        fs::create_dir(mount.join(name)).expect("a directory can be made");
        cluster
            .command(&["fileset", "set", &format!("/{name}"), setting])
            .expect_ok("fileset set");
    }
    for number in 0..18 {
        fs::write(mount.join(format!("private-quota/{number}")), "")
            .expect("it is within the quota");
    }
    let file = cluster.dir().join("viewer.toml").display().to_string();
    admin(
        &cluster,
        &format!("access create scraper {file} --role viewer"),
    )
    .expect_ok("create");
    let status = run::penstock(["status", "--json", "--cluster", &file]).stdout;
    let status: Value = serde_json::from_str(&status).expect("JSON");
    let query = format!("?token={}", status["token"].as_str().expect("a token"));
    let shown = |query: &str| {
        let get = |path| metrics::get(&address, &format!("{path}{query}")).expect("it answers");
        ["/", "/metrics", "/workers"].map(get).concat()
    };
    let private = [
        "/private-trash",
        "/private-quota (9",
        "path=\"/private-quota",
        "client=\"",
    ];
    wait::until("all paths and a client", LIMIT, || {
        fs::write(mount.join("load"), [0; 4096]).expect("a file can be written");
        let page = shown(&query);
        let missing = private.iter().find(|text| !page.contains(**text));
        missing.map_or(Ok(()), |text| Err((*text).to_owned()))
    });

    let public = shown("");
    for text in ["private-", "client=\"", "Busiest clients"] {
        assert!(!public.contains(text), "{text}: {public}");
    }
    for text in [
        "quota-nearly-full: 1",
        "penstock_cluster_quota_used{",
        "chains are complete",
    ] {
        assert!(public.contains(text), "{text}: {public}");
    }

    admin(&cluster, "access remove scraper").expect_ok("remove");
    wait::until("the end of the token", LIMIT, || {
        let page = shown(&query);
        (page.matches("403 Forbidden").count() == 3)
            .then_some(())
            .ok_or(page)
    });
}
