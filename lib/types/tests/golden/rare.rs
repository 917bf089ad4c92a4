//! The rare fields of records, and the fields of envelopes.

use types::{
    chain::RareChain,
    code::{Code, Coding, Group},
    envelope::{ReplyFields, ReplyLease, RequestFields},
    extension::Extensions,
    fileset::{FilesetId, Membership, Origin, SnapshotId, SnapshotTop},
    inode::RareInode,
    layer::Stack,
};

use super::*;

#[test]
fn rare_fields_of_inodes() {
    let id = SnapshotId {
        fileset: FilesetId(7),
        number: 8,
    };
    let rare = RareInode {
        attribute_version: 77,
        outer_tree: Some(InodeId(2)),
        layers: Some(Stack::ordinary(InodeId(3))),
        membership: Membership {
            filesets: vec![FilesetId(4)],
            stamp: 5,
        },
        top_of: Some(FilesetId(6)),
        is_made_by_user: true,
        origin: Some(Box::new(Origin::new(id, InodeId(9)))),
        snapshots_of: Some(FilesetId(10)),
        snapshot: Some(Box::new(SnapshotTop {
            id,
            created_ns: 11,
            creator: 12,
            is_scheduled: false,
        })),
        number: Some(13),
        trashed_ns: Some(14),
        generation: 15,
        extensions: Extensions::NONE,
    };
    on_the_wire(
        &rare,
        "0102010001030000010405010601010708090000000001010a0107080b0c00010d010e0f4d00",
    );
}

#[test]
fn a_damaged_rare_field_is_an_error_and_not_absent() {
    let mut symlink = inode(InodeData::Symlink { target: vec![b'a'] });
    let start = encode(&symlink).len();
    symlink.rare.edit().outer_tree = Some(InodeId(2));
    let mut bytes = encode(&symlink);
    assert_eq!(bytes[start..][..2], [1, 2]);
    // This number does not fit into an id.
    bytes.splice(start + 1..start + 2, [0xff; 10]);
    assert!(matches!(
        decode::<Inode>(&bytes),
        Err(DecodeError::Body { .. })
    ));
}

#[test]
fn rare_fields_of_layouts_and_chains() {
    let (code, mut coded) = (Code { data: 8, parity: 3 }, layout());
    coded.rare.edit().coding = Some(Coding {
        code,
        shard_size: 1 << 20,
        length: 5,
    });
    on_the_wire(&coded, "010280804004038202010108038080400500");
    assert_eq!(encode(&coded.for_frozen()), encode(&coded));
    let member = RareChain {
        group: Some(Group {
            first: ChainId(2),
            code,
        }),
        extensions: Extensions::NONE,
    };
    on_the_wire(&member, "0102080300");
}

#[test]
fn envelopes() {
    let request = RequestFields {
        declines_write_lease: false,
        term: Some(7),
        is_repeated: true,
        age_s: 9,
        is_cancelled: true,
        client_verifies: false,
        frozen: Some(Box::new([2, 3, 4, 5])),
        extensions: Extensions::NONE,
    };
    on_the_wire(&request, "01070100000102030405090100");
    let reply = ReplyFields {
        lease: Some(ReplyLease::Write),
        except: vec![Fact::Inode(InodeId(8))],
        heard_ns: Some(9),
        ..ReplyFields::default()
    };
    on_the_wire(&reply, "010101020800010900");
}
