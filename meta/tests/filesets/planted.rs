//! The check finds what only a bug could cause (protocol HI1, VO2, QU1, LY8, RW1).

use std::path::Path;

use meta::store::{
    self,
    filesets::references::{self, ReferenceHolder},
    limit::{self, Counter},
};
use types::limit::{LimitId, Limits};

use super::{LAB, lab, write};
use crate::check::{check, problems};

#[tokio::test(start_paused = true)]
async fn each_planted_fault_is_found() {
    for expected in [
        "inside of a cache",
        "is not in fileset",
        "but contains",
        "without a reference",
        "which it does not have",
        "merge is not queued",
    ] {
        let real = lab().await;
        for number in 0..10 {
            real.filesets()
                .create_snapshot(Path::new(LAB), &[b'a' + number])
                .await
                .unwrap();
            write(&real, number.into(), 10).await;
        }
        check(&*real.world.kv).await;
        let (top, file) = (
            real.directory(LAB).await,
            real.find("/lab/file").await.unwrap(),
        );
        let mut outside = file.clone();
        outside.rare.edit().membership.filesets.clear();
        real.world
            .write(|txn| match expected {
                "inside of a cache" => {
                    limit::store(txn, LimitId::cache(top), Some(&Limits::default()))
                }
                "is not in fileset" => store::inode::store(txn, &outside),
                "but contains" => limit::add(txn, LimitId::quota(top), Counter::Bytes, 1),
                "without a reference" => txn.clear_range(kv::KeyRange::prefix(b"REFS")),
                "which it does not have" => {
                    references::add_all(txn, &file, ReferenceHolder::present(top))
                }
                _ => txn.clear_range(kv::KeyRange::prefix(b"TASK")),
            })
            .await;
        let found = problems(&*real.world.kv).await;
        assert!(
            !found.is_empty() && found.iter().all(|it| it.contains(expected)),
            "{expected}: {found:?}"
        );
    }
}
