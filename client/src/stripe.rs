//! Which chains a file lies on, and which node to ask for a chunk.

use types::{
    chain::Chain,
    code::Group,
    id::{ChainId, InodeId, NodeId, TargetId},
    layout::{CHUNK_SIZE_MAX, ChunkRange, FILE_LENGTH_MAX, Layout},
    node::Node,
    rare::Rare,
    routing::RoutingInfo,
    status::{Detail, Status, StatusCode},
};

/// The chain of a chunk.
pub(crate) fn chain_of<'a>(
    map: &'a RoutingInfo,
    layout: &Layout,
    index: u32,
) -> Result<&'a Chain, Status> {
    layout.rare.extensions.check("file")?;
    let chain = layout.chain_of(map, index);
    supported(chain.ok_or_else(|| unknown_table(layout))?)
}

fn supported(chain: &Chain) -> Result<&Chain, Status> {
    chain.rare.extensions.check("chain")?;
    Ok(chain)
}

/// The chains of a file with this layout, in the order of its stripe: chunk `i` is on chain
/// `i mod stripe`. For a coded layer, these are the members of its groups.
pub(crate) fn columns_of(map: &RoutingInfo, layout: &Layout) -> Result<Vec<ChainId>, Status> {
    layout.rare.extensions.check("file")?;
    let chains = Some(layout.chains(map)).filter(|chains| !chains.is_empty());
    chains.ok_or_else(|| unknown_table(layout))
}

/// The group of a stripe of a coded layer.
pub(crate) fn group_of(map: &RoutingInfo, layout: &Layout, stripe: u32) -> Result<Group, Status> {
    layout.rare.extensions.check("file")?;
    layout
        .group_of(map, stripe)
        .ok_or_else(|| unknown_table(layout))
}

/// A layout that has all chunks on one chain.
pub(crate) fn only_on(map: &RoutingInfo, chain: ChainId) -> Result<Layout, Status> {
    let place = map.tables.values().find_map(|table| {
        let base = table.chains.iter().position(|other| *other == chain)?;
        Some((table, u32::try_from(base).ok()?))
    });
    let (table, base) = place.ok_or_else(|| {
        let message = format!("chain {chain} is in no chain table");
        Status::new(StatusCode::UnknownEntity, message)
    })?;
    Ok(Layout {
        table: table.id,
        table_version: table.version,
        chunk_size: CHUNK_SIZE_MAX,
        stripe_size: 1,
        base,
        seed: 0,
        rare: Rare::NONE,
    })
}

/// A chain by its id.
pub(crate) fn chain(map: &RoutingInfo, id: ChainId) -> Result<&Chain, Status> {
    supported(map.chains.get(&id).ok_or_else(|| {
        Status::new(
            StatusCode::UnknownEntity,
            format!("chain {id} is not in the routing map {}", map.version),
        )
    })?)
}

/// The head of a chain.
pub(crate) fn head(chain: &Chain) -> Result<TargetId, Status> {
    chain.head().ok_or_else(|| not_serving(chain))
}

/// Whether a target is the head of its chain.
pub(crate) fn is_head(map: &RoutingInfo, chain: ChainId, target: TargetId) -> bool {
    let chain = map.chains.get(&chain);
    chain.is_some_and(|chain| chain.head() == Some(target))
}

/// Whether a target serves in its chain.
pub(crate) fn serves(map: &RoutingInfo, chain: ChainId, target: TargetId) -> bool {
    let chain = map.chains.get(&chain);
    chain.is_some_and(|chain| chain.serving().any(|serving| serving == target))
}

/// The failure for a chain on which no target serves.
pub(crate) fn not_serving(chain: &Chain) -> Status {
    Status::new(
        StatusCode::WrongRole,
        format!("no replica of chain {} serves now", chain.id),
    )
}

/// The address of the node of a target.
pub(crate) fn address_of(map: &RoutingInfo, target: TargetId) -> Result<&str, Status> {
    map.node_of(target)
        .map_or(Ok(None), Node::address)?
        .ok_or_else(|| no_node(map, target))
}

fn no_node(map: &RoutingInfo, target: TargetId) -> Status {
    let message = format!("the node of target {target} is not in the routing map");
    Status::new(StatusCode::UnknownTarget, message).with_detail(Detail::Routing(map.version))
}

/// The node of a target.
pub(crate) fn node_of(map: &RoutingInfo, target: TargetId) -> Result<NodeId, Status> {
    let node = map.node_of(target).map(|node| node.id);
    node.ok_or_else(|| no_node(map, target))
}

/// The address of a node.
pub(crate) fn address_of_node(map: &RoutingInfo, node: NodeId) -> Result<&str, Status> {
    let address = map.nodes.get(&node).map_or(Ok(None), Node::address)?;
    address.ok_or_else(|| {
        let message = format!("node {node} is not in the routing map");
        Status::new(StatusCode::UnknownTarget, message).with_detail(Detail::Routing(map.version))
    })
}

/// The part of a chunk that a range covers. `None` when the range covers several chunks or is
/// invalid.
pub(crate) fn only_chunk(
    inode: InodeId,
    layout: &Layout,
    offset: u64,
    length: usize,
) -> Option<ChunkRange> {
    check_layout(layout).ok()?;
    check_end(layout, offset, length).ok()?;
    let mut chunks = layout.split(inode, offset, length as u64);
    let first = chunks.next()?;
    chunks.next().is_none().then_some(first)
}

/// The part of a chunk that a range covers. Fails unless the range lies in one chunk.
pub(crate) fn one_chunk(
    inode: InodeId,
    layout: &Layout,
    offset: u64,
    length: usize,
) -> Result<ChunkRange, Status> {
    only_chunk(inode, layout, offset, length).ok_or_else(|| {
        let message = format!("{length} bytes at {offset} are not a part of one chunk");
        Status::new(StatusCode::InvalidArgument, message)
    })
}

/// Refuses an invalid layout, because layouts come from the network.
pub(crate) fn check_layout(layout: &Layout) -> Result<(), Status> {
    if layout.is_valid() {
        Ok(())
    } else {
        let message = format!("{layout:?} is not a layout");
        Err(Status::new(StatusCode::InvalidArgument, message))
    }
}

/// Refuses a range that ends behind the longest possible file.
pub fn check_end(layout: &Layout, offset: u64, length: usize) -> Result<(), Status> {
    let longest = FILE_LENGTH_MAX.min(u64::from(layout.chunk_size) << 32);
    let end = offset.checked_add(length as u64);
    if end.is_some_and(|end| end <= longest) {
        return Ok(());
    }
    let message = format!(
        "{length} bytes at {offset} end behind the longest possible file, which has {longest} bytes"
    );
    Err(Status::new(StatusCode::FileTooLarge, message))
}

fn unknown_table(layout: &Layout) -> Status {
    Status::new(
        StatusCode::UnknownEntity,
        format!(
            "chain table {} version {} is not in the routing map",
            layout.table, layout.table_version
        ),
    )
}
