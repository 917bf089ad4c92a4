//! Tests with real clusters of real processes. Each test states something on which users can rely.

mod access;
mod admin_port;
mod attacker;
mod attributes;
mod backups;
mod bench;
mod build;
mod cache_directories;
mod check;
mod clocks;
mod closing;
mod copy;
mod crash;
mod databases;
mod disks;
mod duplicates;
mod encryption;
mod erasure_coding;
mod file_flags;
mod first_hour;
mod garbage;
mod grants;
mod health;
mod holes;
mod idle;
mod jobs;
mod killed_mount;
mod killed_programs;
mod large_file;
mod layouts;
mod leases;
mod lifecycle;
mod limits;
mod local_users;
mod lost_chunks;
mod lost_disks;
mod lost_keys;
mod lost_managers;
mod lost_writes;
mod many_requests;
mod many_threads;
mod mounts;
mod namespace_on_chains;
mod new_keys;
mod old_map;
mod outage;
mod paused_writers;
mod permissions;
mod protecting;
mod quotas;
mod replaced_files;
mod requests;
mod rings;
mod servers;
mod settings;
mod shared_files;
mod slow_requests;
mod small_files;
mod snapshots;
mod special_files;
mod stolen_mounts;
mod stolen_servers;
mod strangers;
mod surviving_mount;
mod sync;
mod two_hosts;
mod unmounting;
mod who_does_what;
mod xattrs;

/// This is not a test: probers run in it.
#[test]
#[ignore = "another test starts it as a process"]
fn prober_process() {
    tests::prober::process();
}
