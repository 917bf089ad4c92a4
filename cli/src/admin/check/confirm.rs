//! Takes a second look at each suspect, so that the work of programs is never mistaken for damage
//! (protocol CK4).

use std::collections::{BTreeMap, BTreeSet};

use client::{Client, Layers};
use common::collect::CollectTree as _;
use meta::{
    backup::{check::Subject, large_map::LargeMap},
    store::filesets::references::ReferenceHolder,
};
use types::{
    chunk::ChunkId,
    code::Coding,
    id::{ChainId, ClientId, InodeId, ROOT_INODE},
    layout::Layout,
    node::{NodeKind, NodeStatus},
    rpc::{
        meta::{Correction, FileState, InodeRequest, InspectFile, IsLayerUsed, Loss},
        mgmtd::ListLeftovers,
        storage::ListTargets,
    },
    status::Status,
    usage::ListedClient,
};

use super::{
    Cure, Kept, Kind, Problem, Report,
    chains::{Chains, Content, Found},
    namespace::{File, Layered, Scan},
};
use crate::{
    admin::{
        file::{ask, lost},
        status::lists::all_clients,
    },
    cluster::{ANSWER_LIMIT, Cluster},
    out,
};

/// Checks everything, and reports what is `top` or below it.
pub(super) async fn check(
    cluster: &Cluster,
    client: &Client,
    top: InodeId,
    verifies: bool,
) -> anyhow::Result<Report> {
    let chains = Chains {
        cluster,
        client,
        skips_others: top != ROOT_INODE,
    };
    let mut first = Scan::take(client, |_| chains.skips_others).await?;
    if chains.skips_others {
        first.keep_within(top);
    }
    // The files may lie on chains that were created after this command has got its map.
    client.routing.offer(cluster.routing().await?);
    let found = chains.read_all(&first.files, verifies).await;
    let mut report = Report {
        files: first.present_files().count() as u64,
        chunks: found.chunks,
        unchecked_chains: found.unchecked.clone(),
        has_sums: first.is_frozen,
        ..Report::default()
    };
    let files = std::mem::take(&mut first.files);
    let short = of_layered(client, &first.layered, &files, &found, &mut report).await?;
    report
        .problems
        .extend(of_files(client, files, &found).await?);
    add_marked(client, &mut report).await?;
    of_chunks(chains, &found, &mut report).await;
    name_files(&first.layered, &mut report);
    let subjects = first
        .problems
        .subjects
        .iter()
        .filter_map(|it| inode_of(*it));
    let wanted: BTreeSet<InodeId> = report
        .problems
        .iter()
        .filter_map(|it| it.inode)
        .chain(subjects)
        .chain(short.iter().map(|it| it.inode))
        .collect();
    if !report.problems.is_empty()
        || first.problems.count > 0
        || !found.unknown.is_empty()
        || !short.is_empty()
    {
        let second = Scan::take(client, |id| wanted.contains(&id)).await?;
        report
            .problems
            .extend(of_namespace(client, &first, &second).await?);
        of_unknown(client, &found, &second, &mut report).await;
        report.problems.extend(of_kept(&short, &first, &second));
        report
            .problems
            .retain(|it| second.paths.is_within(it.inode.unwrap_or(ROOT_INODE), top));
        for problem in &mut report.problems {
            problem.path = problem.inode.map(|inode| path_of(&second, inode));
        }
    }
    if top == ROOT_INODE {
        report.problems.extend(of_targets(cluster).await?);
        report.kept = kept(cluster, first.kept).await?;
    }
    Ok(report)
}

/// A chunk has the id of its layer. Its finding gets a file with that layer instead, if possible a
/// present one.
fn name_files(layered: &LargeMap<ReferenceHolder, Layered>, report: &mut Report) {
    let is_of_chunk =
        |it: &&mut Problem| matches!(it.kind, Kind::DamagedChunk | Kind::ReplicasDiffer);
    for problem in report.problems.iter_mut().filter(is_of_chunk) {
        let holders = layered.entries().filter(|(_, it)| {
            problem
                .inode
                .is_some_and(|layer| it.layers.contains(&layer))
        });
        if let Some((holder, file)) = holders.max_by_key(|(_, it)| it.is_present) {
            problem.inode = Some(holder.inode);
            if !file.is_present {
                problem
                    .text
                    .push_str("; only a snapshot or the trash has this file");
            }
        }
    }
}

fn path_of(scan: &Scan, inode: InodeId) -> String {
    match &scan.paths.of(inode)[..] {
        [] => "/".to_owned(),
        path => String::from_utf8_lossy(path).into_owned(),
    }
}

/// Adds the files that a restore has marked. It has turned their missing bytes into holes.
async fn add_marked(client: &Client, report: &mut Report) -> anyhow::Result<()> {
    let reported: BTreeSet<_> = report
        .problems
        .iter()
        .filter(|it| it.kind == Kind::MissingChunks)
        .map(|it| it.inode)
        .collect_tree();
    for file in lost::all(client)
        .await?
        .into_iter()
        .filter(|it| it.state == Loss::Lost && !reported.contains(&Some(it.inode)))
    {
        let text = "it is marked as lost, and cannot be read".to_owned();
        report.problems.push(Problem::new(
            Kind::MissingChunks,
            Some(file.inode),
            text,
            Cure::None,
        ));
    }
    Ok(())
}

fn inode_of(subject: Subject) -> Option<InodeId> {
    match subject {
        Subject::Inode(inode)
        | Subject::Name(inode, _)
        | Subject::Counter(Correction::Subdirectories(inode, _)) => Some(inode),
        Subject::Counter(Correction::Limit(id, _)) => Some(id.top),
        Subject::Store | Subject::Counter(Correction::Inodes(_)) => None,
    }
}

async fn inspect(client: &Client, inode: InodeId) -> Result<Option<FileState>, Status> {
    ask::<InspectFile>(client, &InodeRequest { inode }).await
}

/// The violated invariants that both scans have found. Without snapshots, only those of inodes that
/// have not changed since the first began.
async fn of_namespace(
    client: &Client,
    first: &Scan,
    second: &Scan,
) -> Result<Vec<Problem>, Status> {
    let all = |scan: &Scan| {
        let problems = scan.problems.subjects.iter().zip(&scan.problems.described);
        problems
            .map(|(subject, text)| {
                // The numbers in the text about a counter change with the content of its directory.
                let lasting = (!matches!(subject, Subject::Counter(_))).then(|| text.clone());
                ((format!("{subject:?}"), lasting), (*subject, text.clone()))
            })
            .collect_tree::<BTreeMap<_, _>>()
    };
    let (before, mut problems) = (all(first), Vec::new());
    for (_, (subject, text)) in all(second)
        .into_iter()
        .filter(|(key, _)| before.contains_key(key))
    {
        let counts = match subject {
            _ if second.is_frozen => true,
            Subject::Store => true,
            Subject::Counter(_) => false,
            Subject::Inode(inode) | Subject::Name(_, inode) => inspect(client, inode)
                .await?
                .is_none_or(|it| it.inode.times.ctime_ns < first.began_ns),
        };
        let (kind, cure) = match subject {
            Subject::Counter(correction) => (Kind::Counter, Cure::Correct(correction)),
            _ => (Kind::Namespace, Cure::None),
        };
        problems.extend(counts.then(|| Problem::new(kind, inode_of(subject), text, cure)));
    }
    Ok(problems)
}

/// The files whose chunks hold too little, or reach too far.
async fn of_files(
    client: &Client,
    files: LargeMap<InodeId, File>,
    found: &Found,
) -> Result<Vec<Problem>, Status> {
    let (map, mut problems) = (client.routing.current(), Vec::new());
    for (inode, file) in files.entries() {
        let (bytes, end) = found.held.get(inode).unwrap_or_default();
        let is_suspect = bytes < file.data || file.length.is_some_and(|length| end > length);
        if is_suspect && found.has_all_of(&map, &file) {
            problems.extend(of_file(client, inode).await?);
        }
    }
    Ok(problems)
}

/// Checks whether the chunks of files with layers hold too little, or reach too far. Returns the
/// suspects in snapshots and in the trash.
async fn of_layered(
    client: &Client,
    layered: &LargeMap<ReferenceHolder, Layered>,
    layers: &LargeMap<InodeId, File>,
    found: &Found,
    report: &mut Report,
) -> Result<Vec<ReferenceHolder>, Status> {
    let (map, mut short) = (client.routing.current(), Vec::new());
    for (holder, file) in layered.entries() {
        if !file
            .layers
            .iter()
            .filter_map(|it| layers.get(*it))
            .all(|it| found.has_all_of(&map, &it))
        {
            continue;
        }
        let coded = file
            .layers
            .last()
            .and_then(|id| Some((*id, layers.get(*id)?.layout)))
            .filter(|(_, it)| it.is_coded());
        if let Some((layer, layout)) = &coded {
            report
                .problems
                .extend(of_coded(client, holder.inode, *layer, layout, found).await?);
        }
        let held = file.layers.iter().filter_map(|it| found.held.get(*it));
        let coded_bytes = coded
            .as_ref()
            .and_then(|(_, it)| it.coding())
            .map_or(0, |it| it.length);
        let is_short = held.map(|(bytes, _)| bytes).sum::<u64>() + coded_bytes < file.data;
        // The sum says little if layers can hide chunks of others.
        if file.is_present && (is_short || file.layers.len() > 1) {
            report.problems.extend(of_file(client, holder.inode).await?);
        } else if is_short {
            short.push(holder);
        }
    }
    Ok(short)
}

/// Whether a coded layer of a file lacks shards (protocol EC10).
async fn of_coded(
    client: &Client,
    file: InodeId,
    layer: InodeId,
    layout: &Layout,
    found: &Found,
) -> Result<Option<Problem>, Status> {
    let is_short = |it: &Coding| {
        found.shards.get(layer).unwrap_or(0) != u64::from(it.stripes()) * it.code.width() as u64
    };
    let Some(coding) = layout.coding().filter(is_short) else {
        return Ok(None);
    };
    let missing = client.storage.missing_shards(layer, layout).await?;
    // Its shards are removed only after its last reference.
    if missing.is_empty() || !ask::<IsLayerUsed>(client, &InodeRequest { inode: layer }).await? {
        return Ok(None);
    }
    let lost = missing
        .values()
        .filter(|it| **it > coding.code.parity.into())
        .count();
    let (kind, text) = match lost {
        0 => (
            Kind::MissingShards,
            format!(
                "{} of its {} stripes lack a shard, but can be decoded",
                missing.len(),
                coding.stripes()
            ),
        ),
        _ => (
            Kind::LostStripes,
            format!(
                "{lost} of its {} stripes have too few shards to be decoded",
                coding.stripes()
            ),
        ),
    };
    Ok(Some(Problem::new(kind, Some(file), text, Cure::None)))
}

/// Those of these suspects that were the same before and after their chunks were listed.
fn of_kept(short: &[ReferenceHolder], first: &Scan, second: &Scan) -> Vec<Problem> {
    let lasting = short
        .iter()
        .filter(|it| first.layered.get(**it) == second.layered.get(**it));
    let problem = |holder: &ReferenceHolder| {
        let holding = if holder.copy == 0 {
            "the trash"
        } else {
            "a snapshot"
        };
        let text = format!(
            "in {holding}, some of the data of inode {} is on no chain",
            holder.inode
        );
        Problem::new(Kind::MissingChunks, Some(holder.inode), text, Cure::None)
    };
    lasting.map(problem).collect()
}

/// Compares a file with its chunks, if it has no writer and is the same before and after that.
async fn of_file(client: &Client, inode: InodeId) -> Result<Vec<Problem>, Status> {
    let before = inspect(client, inode)
        .await?
        .filter(|it| it.clients.is_empty() && !it.is_unreported);
    let Some((state, file)) =
        before.and_then(|state| File::of(&state.inode).map(|file| (state, file)))
    else {
        return Ok(Vec::new());
    };
    let Some(layers) = Layers::of(&state.inode) else {
        return Ok(Vec::new());
    };
    let (mut bytes, mut end, size) = (0, 0, u64::from(file.layout.chunk_size));
    for (index, length) in client.storage.visible_lengths(&layers).await? {
        let start = u64::from(index) * size;
        bytes += u64::from(length).min(state.inode.length().saturating_sub(start));
        end = if length > 0 {
            start + u64::from(length)
        } else {
            end
        };
    }
    let mut problems = Vec::new();
    if inspect(client, inode).await?.as_ref() != Some(&state) {
        return Ok(problems);
    }
    if bytes < file.data {
        let text = format!(
            "{} of its {} are on no chain",
            out::bytes(file.data - bytes),
            out::bytes(file.data)
        );
        problems.push(Problem::new(
            Kind::MissingChunks,
            Some(inode),
            text,
            Cure::Mark(state.inode.times.ctime_ns),
        ));
    }
    if let Some(length) = file.length.filter(|length| end > *length) {
        let text = format!("it has {length} bytes, but its chunks reach to byte {end}");
        problems.push(Problem::new(Kind::BehindEnd, Some(inode), text, Cure::None));
    }
    Ok(problems)
}

/// The chunks that are damaged, on the wrong chain, or different among their replicas.
async fn of_chunks(chains: Chains<'_>, found: &Found, report: &mut Report) {
    for (chunk, node) in &found.damaged {
        let text = format!(
            "chunk {} is damaged on node {node}, which repairs it if another replica has it",
            chunk.index
        );
        report.problems.push(Problem::new(
            Kind::DamagedChunk,
            Some(chunk.inode),
            text,
            Cure::None,
        ));
    }
    // The layout of a file never changes.
    for (inode, chunks) in &found.outside {
        let named = common::text::some_of(
            chunks
                .iter()
                .map(|(chain, index)| format!("chunk {index} on chain {chain}")),
        );
        let cure = Cure::Remove(
            chunks
                .iter()
                .map(|(chain, index)| (*chain, Some(*index)))
                .collect(),
        );
        let text = format!("chunks lie outside of its layout: {named}");
        report
            .problems
            .push(Problem::new(Kind::OutsideLayout, Some(*inode), text, cure));
    }
    for (chain, chunk) in &found.differing {
        match of_replicas(chains, *chain, *chunk).await {
            Ok(problem) => report.problems.extend(problem),
            Err(_) => drop(report.unchecked_chains.insert(*chain)),
        }
    }
}

/// Replicas are asked one after the other, so they differ only if none of them changes between two
/// looks.
async fn of_replicas(
    chains: Chains<'_>,
    chain: ChainId,
    chunk: ChunkId,
) -> Result<Option<Problem>, Status> {
    let differ = |all: &Vec<(_, Content)>| all.iter().any(|it| it.1 != all[0].1);
    let Some(all) = chains.contents(chain, chunk).await?.filter(differ) else {
        return Ok(None);
    };
    if chains.contents(chain, chunk).await?.as_ref() != Some(&all) {
        return Ok(None);
    }
    let described = all.iter().map(|(node, content)| match content {
        Some((version, length, checksum)) => format!(
            "node {node} has version {version} with {length} bytes and checksum {:08x}",
            checksum.0
        ),
        None => format!("node {node} lacks it"),
    });
    let text = format!(
        "chunk {} on chain {chain}: {}",
        chunk.index,
        described.collect::<Vec<_>>().join(", ")
    );
    Ok(Some(Problem::new(
        Kind::ReplicasDiffer,
        Some(chunk.inode),
        text,
        Cure::None,
    )))
}

/// Chunks are written after their inode is stored or reserved, and removed before its entry in the
/// garbage queue. So those that are there before and after a scan that has neither belong to no
/// file.
async fn of_unknown(client: &Client, found: &Found, second: &Scan, report: &mut Report) {
    let unknown = found
        .unknown
        .iter()
        .filter(|(inode, _)| !second.files.contains(**inode) && !second.garbage.contains(**inode));
    for (inode, chains) in unknown {
        let mut left = Vec::new();
        for chain in chains {
            match client.storage.has_chunks_on(*chain, *inode).await {
                Ok(has_some) => left.extend(has_some.then_some((*chain, None))),
                Err(_) => drop(report.unchecked_chains.insert(*chain)),
            }
        }
        if !left.is_empty() {
            let named = common::text::some_of(left.iter().map(|(chain, _)| chain.to_string()));
            let text =
                format!("no file has this inode, but these chains have chunks of it: {named}");
            report.problems.push(Problem::new(
                Kind::Orphan,
                Some(*inode),
                text,
                Cure::Remove(left),
            ));
        }
    }
}

/// The targets that disks have before and after the managers have said that they know no such
/// target.
async fn of_targets(cluster: &Cluster) -> anyhow::Result<Vec<Problem>> {
    let (map, mut problems) = (cluster.routing().await?, Vec::new());
    for node in map
        .nodes
        .values()
        .filter(|it| it.kind == NodeKind::Storage && it.status == NodeStatus::Alive)
    {
        // The chains of a node that does not answer are reported as unchecked, or continue without
        // it.
        let listed = async || {
            cluster
                .ask_node::<ListTargets>(node, &(), ANSWER_LIMIT)
                .await
                .unwrap_or_default()
        };
        let mut suspects = listed().await;
        suspects.retain(|(_, target)| !map.targets.contains_key(target));
        if suspects.is_empty() {
            continue;
        }
        let (now, leftovers) = (
            cluster.routing().await?,
            cluster.ask::<ListLeftovers>(&()).await?,
        );
        let is_unknown = |it: &(_, _)| {
            suspects.contains(it) && !now.targets.contains_key(&it.1) && !leftovers.contains(&it.1)
        };
        for (disk, target) in listed().await.into_iter().filter(is_unknown) {
            let text = format!(
                "disk {}/{disk} has target {target}, which the map lacks",
                node.id
            );
            problems.push(Problem::new(Kind::UnknownTarget, None, text, Cure::None));
        }
    }
    Ok(problems)
}

async fn kept(
    cluster: &Cluster,
    files: BTreeMap<InodeId, (u64, Vec<ClientId>)>,
) -> anyhow::Result<Vec<Kept>> {
    let clients = all_clients(cluster).await?;
    let name = |id: ClientId| {
        let known = clients.iter().find(|it| it.id == ListedClient::id_of(id));
        known.map_or_else(|| "a client that is gone".to_owned(), ListedClient::name)
    };
    let kept = files.into_iter().map(|(inode, (bytes, clients))| Kept {
        inode,
        bytes,
        clients: clients.into_iter().map(name).collect(),
    });
    Ok(kept.collect())
}
