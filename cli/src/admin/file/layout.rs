//! `penstock admin file show` and `set-layout`: the chains of a file, and the layout of new files
//! in a directory.

use anyhow::{Context as _, bail};
use client::Client;
use serde::Serialize;
use types::{
    id::{ChainId, ChainTableId, InodeId},
    inode::{FileKind, Inode, InodeData},
    layer::Layer,
    layout::Layout,
    rpc::meta::{LayoutWish, SetLayout, SetLayoutRequest},
};

use super::{ask, find, word};
use crate::{admin::file::SetLayoutArgs, out};

/// An inode as it is shown to operators. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    path: &'a str,
    inode: InodeId,
    kind: String,
    length: u64,
    mode: String,
    uid: u32,
    gid: u32,
    nlink: u32,
    layout: Option<ShownLayout>,
    /// The frozen layers of a file, the upper one first. Snapshots and clones may share them.
    frozen_layers: Vec<InodeId>,
    /// The code of the lowest of them, like `8+3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<String>,
}

#[derive(Debug, Serialize)]
struct ShownLayout {
    table: ChainTableId,
    chunk_size: u32,
    stripe_size: u32,
    /// Only for files: the chains in the order of the chunks.
    #[serde(skip_serializing_if = "Option::is_none")]
    chains: Option<Vec<ChainId>>,
}

/// Prints the inode at a path.
pub(super) async fn show(client: &Client, path: &str, json: bool) -> anyhow::Result<()> {
    let inode = find(client, path).await?;
    print(client, path, &inode, json)
}

fn print(client: &Client, path: &str, inode: &Inode, json: bool) -> anyhow::Result<()> {
    let layout = match &inode.data {
        InodeData::File { layout, .. } => Some((layout, Some(chains(client, layout)))),
        InodeData::Directory { layout, .. } => layout.as_ref().map(|layout| (layout, None)),
        InodeData::Symlink { .. } | InodeData::Special { .. } => None,
    };
    let shown = Shown {
        path,
        inode: inode.id,
        kind: word(inode.kind()),
        length: inode.length(),
        mode: format!("{:04o}", inode.mode),
        uid: inode.uid,
        gid: inode.gid,
        nlink: inode.nlink,
        frozen_layers: inode.stack().frozen.iter().map(|it| it.id).collect(),
        code: inode
            .stack()
            .frozen
            .last()
            .and_then(|it| it.layout.coding())
            .map(|it| it.code.to_string()),
        layout: layout.map(|(layout, chains)| ShownLayout {
            table: layout.table,
            chunk_size: layout.chunk_size,
            stripe_size: layout.stripe_size,
            chains,
        }),
    };
    if json {
        return out::json(&shown);
    }
    let Shown {
        kind,
        mode,
        uid,
        gid,
        ..
    } = &shown;
    out::say(&format!(
        "{path}: {kind}, inode {}, {}, mode {mode}, owner {uid}, group {gid}",
        inode.id,
        out::bytes(inode.length())
    ));
    match &shown.layout {
        None if shown.kind == "directory" => {
            out::say("new files: the default layout of the metadata server");
        }
        None => {}
        Some(layout) => out::say(&describe(layout)),
    }
    for layer in inode.stack().frozen {
        out::say(&describe_layer(client, &layer));
    }
    Ok(())
}

fn describe_layer(
    client: &Client,
    Layer {
        id, limit, layout, ..
    }: &Layer,
) -> String {
    let chains = Vec::from_iter(chains(client, layout).iter().map(ToString::to_string)).join(", ");
    let coding = layout.coding().map_or(String::new(), |it| {
        format!(
            " coded with {} in shards of {},",
            it.code,
            out::bytes(it.shard_size.into())
        )
    });
    format!("frozen layer {id}: up to byte {limit},{coding} on the chains {chains}")
}

fn describe(layout: &ShownLayout) -> String {
    let ShownLayout {
        table,
        chunk_size,
        stripe_size,
        chains,
    } = layout;
    let size = out::bytes(u64::from(*chunk_size));
    match chains {
        None => format!(
            "new files: chunks of {size}, striped over {stripe_size} chains of table {table}"
        ),
        Some(chains) => {
            let chains: Vec<String> = chains.iter().map(ToString::to_string).collect();
            let chains = chains.join(", ");
            format!("chunks of {size}, striped over the chains {chains} (table {table})")
        }
    }
}

fn chains(client: &Client, layout: &Layout) -> Vec<ChainId> {
    layout.chains(&client.routing.current())
}

/// Sets the given parameters and keeps the others.
pub(super) async fn set(client: &Client, args: &SetLayoutArgs, json: bool) -> anyhow::Result<()> {
    let directory = find(client, &args.path).await?;
    if directory.kind() != FileKind::Directory {
        let kind = word(directory.kind());
        bail!(
            "{} is a {kind}; a layout can only be set for a directory, and applies to new files in it",
            args.path
        );
    }
    let request = SetLayoutRequest {
        inode: directory.id,
        layout: if args.reset {
            None
        } else {
            Some(LayoutWish {
                table: args.table.map(ChainTableId),
                chunk_size: args.chunk_size,
                stripe_size: args.stripe,
            })
        },
    };
    let set = ask::<SetLayout>(client, &request);
    let directory = set
        .await
        .with_context(|| format!("set the layout of {}", args.path))?;
    print(client, &args.path, &directory, json)
}
