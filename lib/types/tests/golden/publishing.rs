//! Files that get their name when they are complete.

use types::inode::Modified;

use super::*;

#[test]
fn requests_for_publishing() {
    let create = meta::CreateUnnamedRequest {
        parent: InodeId(2),
        mode: 0o666,
        umask: 0o22,
        session: SessionId(7),
        count: 24,
    };
    on_the_wire(&create, "02b603120718");
    let publish = meta::PublishRequest {
        inode: InodeId(3),
        session: SessionId(7),
        length: meta::LengthReport {
            end: 300,
            truncate_version: TruncateVersion(0),
            ask_chains: false,
            count_holes: false,
            modified: Modified::Now,
        },
        parent: InodeId(2),
        name: b"a".to_vec(),
        replaces: true,
        hold: None,
    };
    on_the_wire(&publish, "0307ac02000000000201610100");
}
