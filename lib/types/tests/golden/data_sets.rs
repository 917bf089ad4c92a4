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
        prefetch: 16,
        uploads: false,
    }
}

fn eviction() -> Eviction {
    Eviction {
        below: "a/".to_owned(),
        up_to: "a/b".to_owned(),
        files: 3,
        bytes: 300,
    }
}

fn listing() -> Listing {
    Listing {
        ended_ns: 9,
        found: 10,
        added: 11,
        changed: 12,
        vanished: 13,
        left_out: 1,
        examples: vec![("/".to_owned(), LeftOut::NoPath)],
    }
}

#[test]
fn data_sets() {
    let set = DataSet {
        directory: InodeId(300),
        parent: InodeId(1),
        path: "/d".to_owned(),
        source: "s3://l/".to_owned(),
        options: options(),
        state: DataSetState::Ready,
        is_named: true,
        files: 7,
        bytes: 8,
        listing: listing(),
        eviction: Some(eviction()),
        failure: Some("no".to_owned()),
        fetch_failure: Some(("f".to_owned(), 4)),
        fingerprint: 5,
    };
    persisted(
        &set,
        "0200ac0201022f640773333a2f2f6c2f0506a40380808002010201ac020001100001010708090a0b0c0d0101012f000102612f03612f6203ac0201026e6f0101660405",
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
        "01022f640773333a2f2f6c2f0506a40380808002010201ac0200011000",
    );
    on_the_wire(
        &meta::ImportRequest {
            data_set: InodeId(300),
            objects: vec![meta::ListedObject {
                key: "b".to_owned(),
                length: 5,
                etag: "e".to_owned(),
                modified_ns: -1,
            }],
            applies: true,
            listed_ns: 2,
        },
        "ac02010162050165010102",
    );
    for (change, golden) in [
        (
            meta::DataSetChange::Listed(listing(), true),
            "ac0200090a0b0c0d0101012f0001",
        ),
        (meta::DataSetChange::Remove, "ac0201"),
        (meta::DataSetChange::Failed(None), "ac020200"),
        (meta::DataSetChange::Evict("a/".to_owned()), "ac020302612f"),
        (
            meta::DataSetChange::Progress {
                from: eviction(),
                to: None,
            },
            "ac020402612f03612f6203ac0200",
        ),
        (meta::DataSetChange::FetchFailed(None), "ac020500"),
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
    let refresh = mover::Task::Refresh {
        id: 5,
        applies: true,
        force: false,
    };
    for (task, golden) in [
        (refresh, "0700050100"),
        (mover::Task::LookUp("a".to_owned()), "07010161"),
        (mover::Task::Copy, "0702"),
    ] {
        let inode = InodeId(7);
        on_the_wire(&mover::TaskRequest { inode, task }, golden);
    }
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
        noted_ns: 0,
        is_sending: false,
        modified_ns: 0,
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
        is_data_set: true,
        left_out: 4,
        left_out_keys: vec!["l".to_owned()],
        complete: Some(("c".to_owned(), 5)),
        busy_since_s: Some(6),
        is_overtaken: true,
        in_use: vec![("k".to_owned(), "r".to_owned())],
    };
    persisted(
        &upload,
        "0400ac02022f640773333a2f2f6c2f01020301016b01720001010401016c0101630501060101016b0172",
    );
}

#[test]
fn uploaded_files() {
    persisted(
        &uploaded(),
        "040001ac020105010000000165010169ac02010501000000000000",
    );
    let next = Some("k".to_owned());
    on_the_wire(
        &meta::ListRemovedReply {
            files: Vec::new(),
            next,
        },
        "0001016b",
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
        "ac020001016b01ac020105010000000165010169ac02010501000000000000010172",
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
