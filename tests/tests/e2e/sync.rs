//! `penstock sync` copies a tree into a cluster and out of it.

use std::{
    ffi::OsStr,
    fs::{self, Permissions},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _},
    },
    path::Path,
};

use serde_json::Value;
use tests::{
    cluster::Cluster,
    run::{self, Ended},
    tree::{self, TreeShape},
};

const SHAPE: TreeShape = TreeShape {
    files: 100,
    bytes: 4 << 20,
};

fn sync(source: &Path, destination: &Path, options: &[&str]) -> Ended {
    let words = [
        OsStr::new("sync"),
        source.as_os_str(),
        destination.as_os_str(),
    ];
    run::penstock(words.into_iter().chain(options.iter().map(OsStr::new)))
}

#[test]
fn a_tree_goes_in_and_out_unchanged() {
    let cluster = Cluster::up(&["--storage", "1"]);
    let (source, inside) = (cluster.local("tree"), cluster.mount().join("tree"));
    let (outside, odd) = (cluster.local("copy"), OsStr::from_bytes(b"odd\n\xff"));
    tree::make(&source, 3, SHAPE).expect("a tree can be made");
    fs::write(source.join("first"), "content").expect("a file can be written");
    fs::hard_link(source.join("first"), source.join("second")).expect("a link can be made");
    fs::set_permissions(&source, Permissions::from_mode(0o700)).expect("a mode can be set");

    sync(&source, &inside, &[]).expect_ok("sync into the cluster");
    cluster.remount();
    sync(&inside, &outside, &["--verify"]).expect_ok("sync out of the cluster");
    tree::expect_equal(&source, &outside);
    for name in ["", "first", "second"] {
        let [wanted, found] = [&source, &outside].map(|top| {
            let it = fs::metadata(top.join(name)).expect("the name exists");
            (it.mode(), it.nlink(), it.mtime(), it.mtime_nsec())
        });
        assert_eq!(found, wanted, "{name}");
    }

    // A name with any bytes stays one line of text.
    fs::write(source.join(odd), "content").expect("a file can be written");
    fs::create_dir_all(inside.join(odd).join("old")).expect("a directory can be made");
    let failed = sync(&source, &inside, &["--json"]);
    let failed = failed.expect_error(1, &["cannot replace", "odd\\n", "--delete"]);
    let result: Value = serde_json::from_str(&failed.stdout).expect("it prints JSON");
    assert_eq!(result["copied"], 0, "{result}");
    assert!(result["failures"][0]["path_bytes"].is_array(), "{result}");
    sync(&source, &inside, &["--delete"]).expect_ok("sync with --delete");
    tree::expect_equal(&source, &inside);

    sync(&inside, &inside.join("below"), &[]).expect_error(1, &["below", "lies inside"]);
}
