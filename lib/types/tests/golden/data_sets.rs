//! Data sets and uploads.

use super::*;

fn options() -> DataSetOptions {
    DataSetOptions {
        uid: 5,
        gid: 6,
        mode: 0o644,
        chunk_size: 4 << 20,
        table: Some(ChainTableId(2)),
        limit_bytes: Some(300),
        refresh_s: None,
        keep: true,
    }
}

fn work() -> Work {
    Work {
        kind: WorkKind::Evict,
        below: "a/".to_owned(),
        up_to: "a/b".to_owned(),
        next: Some(ChunkId {
            inode: InodeId(300),
            index: 4,
        }),
        files: 3,
        bytes: 300,
    }
}

#[test]
fn data_sets() {
    persisted(
        &DataSet {
            directory: InodeId(300),
            parent: InodeId(1),
            path: "/d".to_owned(),
            source: "s3://l/".to_owned(),
            options: options(),
            state: DataSetState::Refreshing {
                applies: true,
                force: false,
            },
            is_named: true,
            files: 7,
            bytes: 8,
            listing: Listing {
                up_to: "k".to_owned(),
                ended_ns: 9,
                found: 10,
                added: 11,
                changed: 12,
                vanished: 13,
                left_out: 1,
                examples: vec![("/".to_owned(), LeftOut::NoPath)],
            },
            work: Some(work()),
            failure: Some("no".to_owned()),
        },
        "0100ac0201022f640773333a2f2f6c2f0506a40380808002010201ac020001020100010708016b090a0b0c0d0101012f00010102612f03612f6201ac020403ac0201026e6f",
    );
    persisted(
        &ObjectFile {
            inode: InodeId(300),
            parent: InodeId(1),
            length: 5,
            chunk_size: 300,
            etag: "e".to_owned(),
        },
        "0100ac020105ac020165",
    );
}

#[test]
fn messages_about_data_sets() {
    on_the_wire(
        &meta::AddDataSetRequest {
            parent: InodeId(1),
            path: "/d".to_owned(),
            source: "s3://l/".to_owned(),
            options: options(),
        },
        "01022f640773333a2f2f6c2f0506a40380808002010201ac020001",
    );
    on_the_wire(
        &meta::ImportRequest {
            data_set: InodeId(300),
            after: "a".to_owned(),
            objects: vec![meta::ListedObject {
                key: "b".to_owned(),
                length: 5,
                etag: "e".to_owned(),
                modified_ns: -1,
            }],
            is_last: true,
        },
        "ac0201610101620501650101",
    );
    for (change, golden) in [
        (
            meta::DataSetChange::Refresh {
                applies: true,
                force: false,
            },
            "ac02000100",
        ),
        (meta::DataSetChange::Remove, "ac0201"),
        (meta::DataSetChange::Failed(None), "ac020200"),
        (
            meta::DataSetChange::Begin(WorkKind::Load, "a/".to_owned()),
            "ac02030002612f",
        ),
        (
            meta::DataSetChange::Progress {
                from: work(),
                to: None,
            },
            "ac02040102612f03612f6201ac020403ac0200",
        ),
    ] {
        let data_set = InodeId(300);
        on_the_wire(&meta::ChangeDataSetRequest { data_set, change }, golden);
    }
}

#[test]
fn messages_of_movers() {
    let added = DataSetUse::of_numbers([1, 2, 3, 4, 5, 6, 7, 8]);
    let data_set = InodeId(300);
    on_the_wire(
        &meta::CountUseRequest { data_set, added },
        "ac020102030405060708",
    );
    on_the_wire(
        &mover::FetchRequest {
            inode: InodeId(300),
            index: 1,
            offset: 2,
            length: 3,
            destination: BulkIndex(0),
            capability: None,
        },
        "ac020102030000",
    );
    on_the_wire(
        &mover::FetchReply {
            checksum: Checksum(7),
            is_stored: true,
        },
        "0701",
    );
}

fn uploaded() -> UploadedFile {
    let version = FileVersion {
        inode: InodeId(300),
        truncate_version: TruncateVersion(1),
        length: 5,
        mtime_ns: -1,
        written_by: WrittenBy::default(),
    };
    UploadedFile {
        version: Some(version),
        etag: "e".to_owned(),
        partial: Some(PartialUpload {
            id: "i".to_owned(),
            version,
        }),
    }
}

#[test]
fn uploads() {
    let upload = Upload {
        directory: InodeId(300),
        path: "/d".to_owned(),
        target: "s3://l/".to_owned(),
        files: 1,
        bytes: 2,
        waiting: 3,
        problems: vec![("k".to_owned(), "r".to_owned())],
        failure: None,
        ends: true,
    };
    persisted(
        &upload,
        "0100ac02022f640773333a2f2f6c2f01020301016b01720001",
    );
    persisted(
        &uploaded(),
        "010001ac020105010000000165010169ac02010501000000",
    );
    on_the_wire(
        &meta::BindUploadRequest {
            directory: InodeId(300),
            path: "/d".to_owned(),
            target: Some("s3://l/".to_owned()),
        },
        "ac02022f64010773333a2f2f6c2f",
    );
    on_the_wire(
        &meta::NoteUploadRequest {
            directory: InodeId(300),
            upload: None,
            files: vec![("k".to_owned(), uploaded())],
            removed: vec!["r".to_owned()],
        },
        "ac020001016b01ac020105010000000165010169ac02010501000000010172",
    );
    on_the_wire(
        &meta::ListUploadedRequest {
            directory: InodeId(300),
            below: "a/".to_owned(),
            after: "a/b".to_owned(),
        },
        "ac0202612f03612f62",
    );
}
