//! Buckets that fail, movers that die, storage nodes that die: every file equals its object
//! (protocol DS6, DS7, DS9 and DS18).

use std::{fs, thread, time::Duration};

use http::StatusCode;
use mover::local_bucket::Trouble;
use tests::wait;

use crate::support::{World, content};

#[test]
fn every_file_equals_its_object_whatever_fails() {
    const OBJECTS: u64 = 80;
    let world = World::new(&["--storage", "3", "--replicas", "2"]);
    world.start_mover(301);
    let length = |object: u64| usize::try_from(object * object * 1500).unwrap() + 1;
    for object in 0..OBJECTS {
        let key = format!("{object}");
        world.bucket.put(&key, content(object, length(object)), 1);
    }
    world.add(&["--chunk-size", "1MiB"]);
    let number = std::sync::atomic::AtomicU64::new(0);
    world.counts.disturb(move |_| {
        let number = number.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let mut trouble = Trouble::default();
        match number % 20 {
            3 | 11 => trouble.status = Some(StatusCode::SERVICE_UNAVAILABLE),
            7 => trouble.breaks_after = Some(number * 997 % 900_000),
            13 => trouble.status = Some(StatusCode::INTERNAL_SERVER_ERROR),
            17 => trouble.delay = Duration::from_millis(300),
            _ => {}
        }
        trouble
    });
    thread::scope(|scope| {
        for reader in 0..4_u64 {
            let world = &world;
            scope.spawn(move || {
                for step in 0..OBJECTS {
                    let object = (step * 7 + reader * 23) % OBJECTS;
                    let read = fs::read(world.path(&object.to_string())).unwrap();
                    assert!(read == content(object, length(object)), "object {object}");
                }
            });
        }
        wait::pause(Duration::from_millis(500));
        world.kill_mover(300);
        wait::pause(Duration::from_millis(500));
        world.cluster.kill("storage-2");
        world.start_mover(300);
        world.kill_mover(301);
        wait::pause(Duration::from_secs(1));
        world.cluster.start("storage-2");
    });
    let failures = world.show()["failures"].as_u64().unwrap();
    assert!(failures > 0);
}

#[test]
fn a_lost_chain_and_a_refusing_bucket_are_handled() {
    // The namespace must not be on the chain that is lost.
    let shape = ["--storage", "2", "--replicas", "1", "--chains", "2"];
    let world = World::new(&[&shape[..], &["--kv", "embedded"]].concat());
    let bytes = content(5, 3 << 20);
    for key in ["a", "b", "c", "d", "e"] {
        world.bucket.put(key, bytes.clone(), 1);
        world.bucket.put(&format!("new/{key}"), bytes.clone(), 1);
    }
    world.add(&["--prefetch", "1"]);
    for key in ["a", "b", "c", "d", "e"] {
        assert!(fs::read(world.path(key)).unwrap() == bytes);
    }
    // One replica is enough for data that can be fetched again.
    world.cluster.kill("storage-1");
    world.cluster.wait_node_out(1);
    world.cluster.remount();
    for key in ["a", "b", "c", "d", "e", "new/a", "new/b", "new/c"] {
        assert!(fs::read(world.path(key)).unwrap() == bytes, "{key}");
    }
    world.counts.disturb(|_| Trouble {
        status: Some(StatusCode::FORBIDDEN),
        ..Trouble::default()
    });
    let begin = wait::now();
    let refused = fs::read(world.path("new/d")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(5), "{refused}");
    assert!(wait::now().duration_since(begin) < Duration::from_secs(10));
    let refresh = world.dataset(&["refresh", "/data"]);
    refresh.expect_error(1, &["403", "s3://lake"]);
    world.until_status("data set /data: s3://lake: 403");
}

#[test]
fn without_a_mover_files_that_are_here_can_be_read() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("a", "1", 1);
    world.bucket.put("b", "2", 1);
    world.add(&["--prefetch", "1"]);
    assert_eq!(fs::read(world.path("a")).unwrap(), b"1");
    // Until then, the chunk may be only in the memory of the mover.
    wait::until("the chunk to be stored", Duration::from_secs(10), || {
        let stored = world.show()["stored_bytes"].as_u64();
        if stored == Some(1) {
            Ok(())
        } else {
            Err(format!("{stored:?}"))
        }
    });
    world.kill_mover(300);
    world.cluster.remount();
    assert_eq!(fs::read(world.path("a")).unwrap(), b"1");
    // The other one waits until a mover is there again.
    thread::scope(|scope| {
        let waiting = scope.spawn(|| fs::read(world.path("b")).unwrap());
        wait::pause(Duration::from_secs(2));
        assert!(!waiting.is_finished());
        world.start_mover(302);
        assert_eq!(waiting.join().unwrap(), b"2");
    });
}

/// Checks protocol DS17 and DS19.
#[test]
fn reads_wait_for_new_keys_and_the_status_says_why() {
    let world = World::without_mover(&["--storage", "1", "--replicas", "1"]);
    let keys = world.cluster.dir().join("keys");
    let set_key = |id: &str| {
        fs::write(
            &keys,
            format!("[default]\naws_access_key_id={id}\naws_secret_access_key=s\n"),
        )
        .unwrap()
    };
    let accept = |id: &'static str, code| {
        world.counts.disturb(move |seen| Trouble {
            status: (!seen.headers["authorization"].to_str().unwrap().contains(id))
                .then_some(StatusCode::FORBIDDEN),
            code: Some(code),
            ..Trouble::default()
        });
    };
    set_key("FIRST");
    world.start_mover_with(
        300,
        &format!("{{ endpoint = {:?}, keys = {keys:?} }}", world.endpoint()),
    );
    for key in ["a", "b"] {
        world.bucket.put(key, key, 1);
    }
    world.add(&["--prefetch", "1"]);
    // The file is read again after any refusal.
    accept("SECOND", "AccessDenied");
    set_key("SECOND");
    assert_eq!(fs::read(world.path("a")).unwrap(), b"a");
    accept("THIRD", "ExpiredToken");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| fs::read(world.path("b")).unwrap());
        assert!(world.until_status("ExpiredToken").contains("NOT HEALTHY"));
        set_key("THIRD");
        assert_eq!(waiting.join().unwrap(), b"b");
    });
    world.until_healthy();
}

#[test]
fn a_read_fails_after_one_minute_of_an_outage_and_names_are_still_missing() {
    let world = World::new(&["--storage", "1", "--replicas", "1"]);
    world.bucket.put("a", content(1, 100_000), 1);
    world.add(&[]);
    world.counts.disturb(|_| Trouble {
        status: Some(StatusCode::BAD_GATEWAY),
        ..Trouble::default()
    });
    let begun = wait::now();
    assert!((0..100).all(|name| !world.path(&name.to_string()).exists()));
    assert!(wait::now() - begun < Duration::from_secs(20));
    let begun = wait::now();
    assert_eq!(
        fs::read(world.path("a")).unwrap_err().raw_os_error(),
        Some(5)
    );
    assert!(
        (55..90).contains(&(wait::now() - begun).as_secs()),
        "{:?}",
        wait::now() - begun
    );
    world.until_status("data set /data: s3://lake: 502");
}

/// The bucket is in another region than the configuration says, demands payment and encryption, and
/// refuses every third request.
#[test]
fn a_demanding_bucket_is_listed_read_and_written() {
    let world = World::without_mover(&["--storage", "1", "--replicas", "1"]);
    let keys = world.cluster.dir().join("keys");
    fs::write(
        &keys,
        "[default]\naws_access_key_id=a\naws_secret_access_key=s\n",
    )
    .unwrap();
    let settings = format!(
        "{{ endpoint = {:?}, keys = {keys:?}, requester_pays = true, kms_key = \"k7\" }}",
        world.endpoint()
    );
    world.start_mover_with(300, &settings);
    let number = std::sync::atomic::AtomicU64::new(0);
    world.counts.disturb(move |seen| {
        let has = |name: &str, part| {
            seen.headers
                .get(name)
                .is_some_and(|it| it.to_str().unwrap().contains(part))
        };
        let is_encrypted =
            seen.method != "PUT" || has("x-amz-server-side-encryption-aws-kms-key-id", "k7");
        let status = match number.fetch_add(1, std::sync::atomic::Ordering::Relaxed) % 3 {
            _ if !has("authorization", "/eu-west-3/") => Some(StatusCode::MOVED_PERMANENTLY),
            _ if !has("x-amz-request-payer", "requester") || !is_encrypted => {
                Some(StatusCode::FORBIDDEN)
            }
            1 => Some(StatusCode::SERVICE_UNAVAILABLE),
            _ => None,
        };
        Trouble {
            status,
            region: Some("eu-west-3"),
            ..Trouble::default()
        }
    });
    (0..2500).for_each(|key| world.bucket.put(&format!("many/{key}"), "x", 1));
    world.add(&["--upload"]);
    assert_eq!(fs::read(world.path("many/2499")).unwrap(), b"x");
    fs::write(world.path("own"), "own").unwrap();
    world.dataset(&["wait", "/data"]).expect_ok("wait");
    assert_eq!(world.text("own").as_deref(), Some("own"));
}
