//! The requests that a storage node serves (`types::rpc::storage`), and the functions that answer
//! them.

use std::sync::Arc;

use net::{Incoming, Router, SharedBuf};
use types::{
    capability::Right,
    checksum::Checksum,
    chunk::Update,
    envelope::encode_reply_with,
    rpc::{
        BulkIndex,
        storage::{
            AdoptChannels, BATCH_LENGTH_MAX, CheckChunks, ConfirmVersions, FinishSync, ForwardAll,
            ForwardAllReply, ForwardReply, ForwardRequest, ForwardUpdate, GetDigest, GetDiskUse,
            ListChannels, ListChunks, ListFiles, ListShards, ListTargets, MeasureFiles,
            QueryChunks, QueryLastChunk, ReadChunks, ReadDone, RemoveFiles, ReportNow, SealLayers,
            SettleUpdates, UpdateChunks, UpdateItem, UpdateReply, UpdateRequest,
        },
    },
    status::{Status, StatusCode},
    stored_namespace::is_log,
    user::Sharer,
};

use crate::{
    background::resync,
    forwards::Arrived,
    node::Node,
    serve::{
        confirm, file_chunks, gone,
        neighbours::{self, Sender},
        parts::{self, Manner, part},
        removal, seal, serve_forwarded, serve_read, serve_write,
    },
};

/// The handlers of a node.
pub(crate) fn router(node: &Arc<Node>) -> Router<Arc<Node>> {
    neighbour_routes(node)
        .merge(layer_routes(node))
        .on::<CheckChunks, _>(async |node, (request, verifies), incoming| {
            file_chunks::check_chunks(&node, &request, verifies, incoming.deadline).await
        })
        .on::<ListTargets, _>(async |node, (), _| Ok(file_chunks::list_targets(&node)))
        .on::<GetDiskUse, _>(async |node, (), _| {
            let disks = node.disks();
            let working = disks.iter().filter(|disk| disk.failure().is_none());
            Ok(working.filter_map(|disk| disk.space()).collect())
        })
        .on::<UpdateChunks, _>(update_chunks)
        .on_encoded::<ReadChunks, _>(async |node, request, incoming| {
            check_batch(request.reads.len())?;
            // For the disk, and then for the next request.
            node.polling.expect_work();
            let reply = serve_read::read_all(&node, &request, &incoming).await;
            node.polling.expect_work();
            let bytes = reply.results.len() * size_of::<ReadDone>();
            Ok(encode_reply_with(&reply, None, bytes))
        })
        .on::<QueryLastChunk, _>(async |node, request, incoming| {
            incoming.check_capability(request.capability.as_ref(), request.inode, Right::Query)?;
            serve_read::last_chunk(&node, &request, incoming.deadline).await
        })
        .on::<QueryChunks, _>(async |node, request, incoming| {
            incoming.check_capability(request.capability.as_ref(), request.inode, Right::Query)?;
            file_chunks::query_chunks(&node, &request, incoming.deadline).await
        })
        .on::<ListFiles, _>(async |node, request, incoming| {
            file_chunks::list_files(&node, &request, incoming.deadline).await
        })
        .on::<MeasureFiles, _>(async |node, request, incoming| {
            file_chunks::measure_files(&node, &request, incoming.deadline).await
        })
}

fn layer_routes(node: &Arc<Node>) -> Router<Arc<Node>> {
    Router::with_state(node)
        .on::<ListShards, _>(async |node, request, incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Member).await?;
            file_chunks::list_shards(&node, &request, incoming.deadline).await
        })
        .on::<RemoveFiles, _>(async |node, files, incoming| {
            removal::remove(&node, files, incoming.deadline).await
        })
        .on::<SettleUpdates, _>(async |node, (), incoming| {
            file_chunks::settle_updates(&node, incoming.deadline).await
        })
        .on::<SealLayers, _>(async |node, request, incoming| {
            check_batch(request.layers.len())?;
            seal::seal(&node, &request, incoming.deadline).await
        })
}

/// The handlers of requests that only other storage nodes send.
fn neighbour_routes(node: &Arc<Node>) -> Router<Arc<Node>> {
    Router::with_state(node)
        .on::<ReportNow, _>(async |node, (), _| {
            node.report_soon();
            Ok(())
        })
        .on::<ForwardUpdate, _>(async |node, request, incoming| {
            forwarded(&node, request, &incoming, Arrived::Alone).await
        })
        .on::<ForwardAll, _>(all_forwarded)
        .on::<ConfirmVersions, _>(async |node, request, incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Member).await?;
            confirm::answer(&node, request, incoming.deadline).await
        })
        .on::<ListChunks, _>(async |node, request, incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Comparing).await?;
            resync::list_chunks(&node, &request, incoming.deadline).await
        })
        .on::<GetDigest, _>(async |node, request, incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Comparing).await?;
            resync::digest(&node, &request, incoming.deadline).await
        })
        .on::<ListChannels, _>(async |node, (request, skipped), incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Comparing).await?;
            resync::list_channels(&node, &request, skipped, incoming.deadline).await
        })
        .on::<AdoptChannels, _>(async |node, request, incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Predecessor).await?;
            resync::adopt_channels(&node, &request, incoming.deadline).await
        })
        .on::<FinishSync, _>(async |node, request, incoming| {
            let (chain, version) = (request.chain, request.chain_version);
            neighbours::check(&node, &incoming, chain, version, Sender::Predecessor).await?;
            resync::finish_sync(&node, &request, incoming.deadline).await
        })
}

/// Runs all updates of a request in parallel, each with a result of its own (W13). Each is admitted
/// by itself (`forward_budget`), and one that waits for its chunk lock must not delay the others.
async fn update_chunks(
    node: Arc<Node>,
    request: UpdateRequest,
    incoming: Arc<Incoming>,
) -> Result<UpdateReply, Status> {
    check_batch(request.updates.len())?;
    let arrival = match request.updates.len() {
        1 => Arrived::Alone,
        _ => Arrived::InBatch,
    };
    let (node, incoming) = (&*node, &*incoming);
    let update = |mut item: UpdateItem| async move {
        incoming.check_client(item.tag.client)?;
        let layer = item.chunk.inode;
        if let Err(refusal) =
            incoming.check_capability(item.capability.as_ref(), layer, Right::Write)
        {
            // A client gets no capability for a sealed layer, but has to learn whether its update
            // has run. Such a layer refuses this one.
            let Ok(target) = node.target_of(item.chain) else {
                return Err(refusal);
            };
            gone::marker(node, &target, item.chunk)
                .await?
                .ok_or(refusal)?;
            (item.update, item.payload) = (Update::Truncate { length: 0 }, None);
        }
        let payload = pull(incoming, item.payload)?;
        let sharer = if is_log(layer) {
            Sharer::Urgent
        } else {
            incoming.sharer()
        };
        let age_s = incoming.caller.fields.age_s;
        let terms = serve_write::Terms {
            sharer,
            arrival,
            age: (age_s > 0).then(|| std::time::Duration::from_secs(age_s.into())),
            deadline: incoming.deadline,
        };
        let mut done = serve_write::update(node, item, payload, terms).await?;
        // A client that may only write could compute the content from the checksums before and
        // after its writes.
        if incoming.limited().is_some() {
            done.checksum = Checksum::default();
        }
        Ok(done)
    };
    let updates = request.updates.into_iter();
    let updates = updates.map(|item| part("storage.update", || update(item)));
    let tell = |(parts, results)| async move {
        let some = UpdateReply { results, parts };
        parts::note(incoming.tell::<UpdateChunks>(&some, &[]).await);
    };
    let (parts, results) = parts::run(node, updates.collect(), all_at_once(incoming), tell).await;
    Ok(UpdateReply { results, parts })
}

async fn forwarded(
    node: &Node,
    request: ForwardRequest,
    incoming: &Incoming,
    arrival: Arrived,
) -> Result<ForwardReply, Status> {
    let (chain, version) = (request.chain, request.chain_version);
    neighbours::check(node, incoming, chain, version, Sender::Predecessor).await?;
    let payload = pull(incoming, request.payload)?;
    serve_forwarded::forward(node, request, payload, arrival, incoming.deadline).await
}

/// Runs the changes of a predecessor in the same way as the updates of a client.
async fn all_forwarded(
    node: Arc<Node>,
    requests: Vec<ForwardRequest>,
    incoming: Arc<Incoming>,
) -> Result<ForwardAllReply, Status> {
    check_batch(requests.len())?;
    let (node, incoming) = (&*node, &*incoming);
    let change = |request| forwarded(node, request, incoming, Arrived::InBatch);
    let changes = requests
        .into_iter()
        .map(|request| part("storage.forward_all", || change(request)));
    let tell = |(parts, results)| async move {
        parts::note(
            incoming
                .tell::<ForwardAll>(&ForwardAllReply { results, parts }, &[])
                .await,
        );
    };
    let (parts, results) = parts::run(node, changes.collect(), all_at_once(incoming), tell).await;
    Ok(ForwardAllReply { results, parts })
}

fn all_at_once(incoming: &Incoming) -> Manner {
    Manner {
        parallel: BATCH_LENGTH_MAX,
        in_parts: incoming.is_in_parts(),
    }
}

fn check_batch(length: usize) -> Result<(), Status> {
    if length <= BATCH_LENGTH_MAX {
        return Ok(());
    }
    let why = format!("{length} parts in one request; at most {BATCH_LENGTH_MAX}");
    Err(Status::new(StatusCode::InvalidArgument, why).refused())
}

/// The payload of an update. The update is refused without it.
fn pull(incoming: &Incoming, payload: Option<BulkIndex>) -> Result<Option<SharedBuf>, Status> {
    let pulled = payload.map(|source| incoming.pull(source));
    pulled.transpose().map_err(Status::refused)
}
