//! Quotas and cache directories.

use types::limit::{Amount, LimitId, LimitKind, LimitedDirectory, Limits};

use super::*;

fn limits() -> Limits {
    Limits {
        bytes: Some(300),
        files: None,
        age_seconds: Some(7),
        path: "/k".to_owned(),
        is_complete: true,
        is_set_by_root: false,
    }
}

#[test]
fn limits_and_their_counters() {
    persisted(&limits(), "010001ac02000107022f6b0100");
    let (kind, top) = (LimitKind::Cache, InodeId(5));
    let directory = LimitedDirectory {
        id: LimitId { kind, top },
        limits: limits(),
        used: Amount { bytes: 1, files: 2 },
        hits: 3,
        misses: 4,
        removals: 5,
        oldest_seconds: Some(6),
    };
    on_the_wire(&directory, "010501ac02000107022f6b010001020304050106");
    let request = meta::SetLimitsRequest {
        top,
        limits: None,
        includes_content: true,
    };
    on_the_wire(&request, "050001");
}

#[test]
fn requests_of_counted_files() {
    let inode = InodeId(5);
    let (session, bytes) = (SessionId(6), 300);
    on_the_wire(
        &meta::ReserveRequest {
            inode,
            session,
            bytes,
        },
        "0506ac02",
    );
    let truncate_version = TruncateVersion(2);
    on_the_wire(
        &meta::Reserved {
            bytes,
            truncate_version,
        },
        "ac0202",
    );
    on_the_wire(&Fact::Unused(inode, 300), "0705ac02");
    on_the_wire(&meta::CacheUse { hits: 1, misses: 2 }, "0102");
}
