//! All messages between processes, for the target that decodes any bytes as messages.

use mgmtd::fuzzing::{RAFT_MESSAGES, read_raft};
use serde::{Serialize, de::DeserializeOwned};
use types::{
    codec,
    envelope::ReplyFields,
    rpc::{Caller, Rpc, meta, mgmtd as manager, mover, storage},
    status::Status,
};

/// Decodes a body as `T`. The value must not encode to more bytes than the body has, so that a
/// short body cannot use much memory. It must also stay the same after encoding and decoding it
/// again.
fn read_as<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let Ok(value) = codec::decode_body::<T>(body) else {
        return;
    };
    let encoded = codec::encode_body(&value);
    assert!(encoded.len() <= body.len(), "more was read than was sent");
    let again: T = codec::decode_body(&encoded).expect("what was encoded can be read");
    assert_eq!(codec::encode_body(&again), encoded);
}

/// Encodings of the values that result from a body of equal bytes: zeros and empty lists, ones and
/// lists of length one, and so on.
fn encodings_of<T: Serialize + DeserializeOwned>() -> Vec<Vec<u8>> {
    let fills = (0..4).map(|byte| vec![byte; 1 << 16]);
    let values = fills.filter_map(|fill| {
        postcard::take_from_bytes::<T>(&fill)
            .ok()
            .map(|read| codec::encode_body(&read.0))
    });
    values.collect()
}

macro_rules! messages {
    ($($method:ty),* $(,)?; $($other:ty),* $(,)?) => {
        const READERS: &[fn(&[u8])] = &[
            $(read_as::<<$method as Rpc>::Request>, read_as::<<$method as Rpc>::Response>,)*
            $(read_as::<$other>,)*
        ];
        const SAMPLES: &[fn() -> Vec<Vec<u8>>] = &[
            $(encodings_of::<<$method as Rpc>::Request>, encodings_of::<<$method as Rpc>::Response>,)*
            $(encodings_of::<$other>,)*
        ];
    };
}

messages! {
    storage::UpdateChunks, storage::ForwardUpdate, storage::ForwardAll, storage::ReadChunks, storage::ConfirmVersions,
    storage::QueryLastChunk, storage::ListChunks, storage::FinishSync, storage::AdoptChannels,
    storage::QueryChunks, storage::ListFiles, storage::GetDigest, storage::CheckChunks, storage::ListChannels,
    meta::InspectFile, meta::MarkLacking, meta::CorrectCounter, meta::SumUsage,
    manager::SendDetails, manager::ReportUsage, manager::ListClients, manager::GetTop, manager::ListEvents,
    meta::Lookup, meta::GetAttr, meta::SetAttr, meta::Create, meta::Open, meta::Close, meta::Sync,
    meta::Mkdir, meta::Symlink, meta::Link, meta::Unlink, meta::Rmdir, meta::Rename, meta::ReadDir,
    meta::StatFs, meta::GetXattr, meta::ListXattrs, meta::SetXattr, meta::RemoveXattr, meta::MakeNode,
    meta::SetLock, meta::GetLock, meta::AwaitLock, meta::Run, meta::Follow, meta::Tell, meta::Done, meta::Recall, meta::Ask, meta::Admit,
    meta::GiveBack, meta::Reclaim, meta::Batch, meta::LookupAll, meta::SetUnfinished,
    meta::GetCapability, manager::AddPrincipal, manager::SetGrant,
    meta::AddDataSet, meta::ListDataSets, meta::ImportObjects, meta::ChangeDataSet, meta::PruneDataSet,
    meta::CountUse, meta::ListObjects, meta::BindUpload, meta::ListUploads,
    meta::NoteUpload, meta::ListUploaded, meta::GetWriters, mover::Fetch, mover::RunTask,
    meta::PruneObjects, meta::DescribeObjects, meta::PublishCopy, meta::KeepFile, meta::CheckUpload, meta::ListRemoved,
    meta::RemoveSmallTree, meta::CreateUnnamed, meta::Publish,
    meta::SetQuota, meta::SetCache, meta::ContinueCount,
    meta::ListPolicies, meta::GetOwnLimits, meta::RecordTransfer, meta::ListLimits, meta::GetQuota, meta::Reserve, meta::NoteUses,
    meta::Unreserve, meta::Answer, meta::GetLimits,
    meta::ProvideTree, meta::FindInnerTree, meta::RaiseLimits, meta::RemoveInnerTree,
    meta::Thaw, meta::ShareLayers, meta::GetLayerCapability, meta::IsLayerUsed,
    meta::FindGone, storage::RemoveFiles, manager::RaiseStoreCount, storage::SealLayers,
    manager::SendFilesets, manager::SendFloods, manager::ClaimNode, manager::PassOn,
    meta::SetFileset, meta::GetFileset, meta::RemoveFileset, meta::ListFilesets, meta::CreateSnapshot, meta::RemoveSnapshot,
    meta::ListSnapshots, meta::DiffSnapshots, meta::BeginClone, meta::ContinueClone, meta::ProvideClone,
    meta::ListTrash, meta::RestoreTrash, meta::RestoreSnapshot, meta::EmptyTrash,
    manager::SendHeartbeat, manager::WatchRouting, manager::FollowRouting, manager::ExtendClientSession,
    manager::ListClientSessions, manager::CreateChains, manager::GetSpace, manager::GetManagers,
    manager::EndClientSession, manager::AppendTable, manager::AddTarget, manager::RemoveTarget,
    manager::SetPreferred, manager::RotateChain, manager::ForceLastServing, manager::ListLosses,
    manager::AddManager, manager::RemoveManager, manager::TakeVersion,
    manager::StartJob, manager::ChangeJobs, manager::PlanRebalance, manager::GetOverview,
    manager::SendReport, manager::ChangeSetting, manager::ListSettings, manager::ReportWaits,
    manager::ReportWriteBack,
    meta::SetConversion, meta::GetConversion, manager::CreateGroups, storage::ListShards, mover::Encode,
    meta::WriteBack, meta::RefusedData, meta::RecallUnits, meta::ReadTree,
    storage::GetDiskUse;
    Caller, Status, ReplyFields,
}

/// Decodes a body as one of the messages.
pub fn read(which: u16, body: &[u8]) {
    let which = usize::from(which) % (READERS.len() + RAFT_MESSAGES);
    match READERS.get(which) {
        Some(reader) => reader(body),
        None => read_raft(which - READERS.len(), body),
    }
}

/// Initial inputs: real encodings of every message.
pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |which: usize, sample: Vec<u8>| [&which.to_le_bytes()[..2], &sample[..]].concat();
    let mut seeds = Vec::new();
    for (which, samples) in SAMPLES.iter().enumerate() {
        seeds.extend(samples().into_iter().map(|sample| seed(which, sample)));
    }
    for (which, sample) in mgmtd::fuzzing::raft_samples() {
        seeds.push(seed(READERS.len() + usize::from(which), sample));
    }
    seeds
}
