//! Compares a tree at two times (protocol SN11).

use std::path::{Path, PathBuf};

use futures::{StreamExt as _, stream::FuturesOrdered};
use types::{
    inode::FileKind,
    rpc::meta::{DiffEntry, DiffRequest, DiffSnapshots, Difference},
    status::{Status, StatusCode},
};

use super::{Filesets, Pages, fitting, joined, with};

/// The most pages of one request.
const PAGES_MAX: usize = 64;
/// The most requests under way.
const REQUESTS_MAX: usize = 16;

/// Why a directory was not compared.
pub(super) const UNLISTED: &str = "you may not list it, or its path is longer than 4096 bytes";

/// The names that lead from the top of a fileset to a file or directory.
pub(super) type Names = Vec<Vec<u8>>;

impl Filesets {
    /// Calls `found` for each name at or below a path that differs between the snapshot `from` and
    /// the snapshot `to` or the present. It gets the path from there, which can be `.`, and whether
    /// it is a directory. A directory comes before its content.
    ///
    /// # Errors
    /// `NotFound`. `AccessDenied` at the end, if the caller may not list a directory.
    pub async fn diff(
        &self,
        path: &Path,
        from: &[u8],
        to: Option<&[u8]>,
        mut found: impl FnMut(PathBuf, Difference, bool) + Send,
    ) -> Result<(), Status> {
        let (top, start) = self.find_snapshot(path, from).await?;
        let report = |names: Names, entry: DiffEntry| {
            let path = match &names[start.len()..] {
                [] => ".".into(),
                names => joined(names),
            };
            found(
                path,
                entry.difference(),
                entry.new.or(entry.old) == Some(FileKind::Directory),
            );
        };
        check_listed(top, &self.compare(top, &start, from, to, report).await?)
    }

    /// Calls `found` for each difference at or below `start`. Returns the directories that were
    /// not compared.
    pub(super) async fn compare(
        &self,
        top: &Path,
        start: &Names,
        from: &[u8],
        to: Option<&[u8]>,
        mut found: impl FnMut(Names, DiffEntry) + Send,
    ) -> Result<Vec<Names>, Status> {
        let (mut pages, mut sent, mut denied) =
            (Pages::new(start.clone()), FuturesOrdered::new(), Vec::new());
        loop {
            // Further requests are sent only if they are full, so that they stay few.
            while sent.len() < REQUESTS_MAX
                && pages.left.len() >= if sent.is_empty() { 1 } else { PAGES_MAX }
            {
                let count = fitting(pages.left.iter().take(PAGES_MAX));
                let request = DiffRequest {
                    from: from.to_vec(),
                    to: to.map(<[u8]>::to_vec),
                    pages: pages.left.drain(..count).collect(),
                };
                sent.push_back(async move {
                    (
                        self.ask::<DiffSnapshots>(top, &request).await,
                        request.pages,
                    )
                });
            }
            let Some((answer, asked)) = sent.next().await else {
                return Ok([denied, pages.too_deep].concat());
            };
            let mut asked = asked.into_iter();
            for (page, at) in answer?.into_iter().zip(&mut asked) {
                denied.extend(page.is_denied.then(|| at.path.clone()));
                for entry in page.entries {
                    let names = if entry.name.is_empty() {
                        at.path.clone()
                    } else {
                        with(&at.path, &entry.name)
                    };
                    found(names, entry);
                }
                pages.follow(at, &page.directories, page.next);
            }
            asked.rev().for_each(|at| pages.left.push_front(at));
        }
    }
}

/// Fails if a comparison has left out a directory.
pub(super) fn check_listed(top: &Path, denied: &[Names]) -> Result<(), Status> {
    denied.first().map_or(Ok(()), |it| {
        Err(Status::new(
            StatusCode::AccessDenied,
            format!("{}: {UNLISTED}", top.join(joined(it)).display()),
        ))
    })
}
