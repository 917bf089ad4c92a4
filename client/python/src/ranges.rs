//! Reading many ranges of many files with one call.
//!
//! Files that are given by their paths are opened at the same time, and closed at the end.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use files::FileRange;
use futures::future::join_all;
use pyo3::{IntoPyObjectExt as _, prelude::*};
use rustix::fs::OFlags;
use types::status::Status;

use crate::{
    cluster::{Cluster, Connection},
    errors::{os_error, path_error},
    file::{File, Open, open_path},
    memory::{MemoryMut, NewBytes, check_apart, lending},
};

/// How many files are opened at the same time.
const OPENS_MAX: usize = 256;

/// What to read.
#[derive(Debug, FromPyObject)]
pub(crate) enum Source<'py> {
    /// An open file.
    File(Bound<'py, File>),
    /// The path of a file.
    Path(Vec<u8>),
}

/// A file that is open during a call, and its length if that is known.
type Found = Result<(Open, Option<u64>), PyErr>;

/// The files that were opened for a call, by path.
struct Opened(BTreeMap<Vec<u8>, Result<(Open, u64), Status>>);

impl Opened {
    /// Opens all files that are given by their paths.
    fn open<'a, 'py: 'a>(
        py: Python<'_>,
        cluster: &Arc<Cluster>,
        sources: impl Iterator<Item = &'a Source<'py>>,
    ) -> PyResult<Self> {
        let paths: BTreeSet<&Vec<u8>> = sources
            .filter_map(|source| match source {
                Source::Path(path) => Some(path),
                Source::File(_) => None,
            })
            .collect();
        if paths.is_empty() {
            return Ok(Self(BTreeMap::new()));
        }
        let paths: Vec<_> = paths.into_iter().cloned().collect();
        let connection = cluster.connection(py)?;
        let opened = connection.threads.wait(py, open_all(&connection, &paths))?;
        Ok(Self(paths.into_iter().zip(opened).collect()))
    }

    fn find(&self, py: Python<'_>, source: &Source<'_>) -> Found {
        match source {
            Source::File(file) => Ok((file.get().current(py)?, None)),
            Source::Path(path) => match &self.0[path] {
                Ok((open, length)) => Ok((open.clone(), Some(*length))),
                Err(status) => Err(path_error(status, path)),
            },
        }
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        for (open, _) in self.0.values().flatten() {
            open.close();
        }
    }
}

/// Reads ranges to new `bytes` objects. See `Cluster.read_ranges`.
pub(crate) fn read(
    py: Python<'_>,
    cluster: &Arc<Cluster>,
    ranges: Vec<(Source<'_>, Option<i64>, Option<i64>)>,
) -> PyResult<Vec<Py<PyAny>>> {
    let sources = ranges.iter().map(|(source, ..)| source);
    let opened = Opened::open(py, cluster, sources)?;
    let mut wanted = Vec::with_capacity(ranges.len());
    for (source, start, end) in &ranges {
        let range = opened.find(py, source).and_then(|(open, length)| {
            let length = match length {
                Some(length) => length,
                None => source_length(py, source)?,
            };
            let (start, end) = resolve(length, *start, *end);
            let length = usize::try_from(end - start)?;
            Ok((open, start, NewBytes::new(py, length)?))
        });
        wanted.push(range);
    }
    let slices = wanted.iter_mut().map(|range| {
        let range = range.as_mut();
        range
            .map(|(open, start, bytes)| (open.clone(), *start, bytes.bytes(py)))
            .map_err(|error| error.clone_ref(py))
    });
    let results = read_all(py, slices.collect())?;
    let finished = wanted.into_iter().zip(results).map(|(range, read)| {
        let bytes = range.and_then(|(_, _, bytes)| Ok(bytes.finish(py, read?)));
        or_exception(py, bytes)
    });
    finished.collect()
}

/// Reads ranges into buffers. See `Cluster.read_ranges_into`.
pub(crate) fn read_into(
    py: Python<'_>,
    cluster: &Arc<Cluster>,
    ranges: Vec<(Source<'_>, u64, Bound<'_, PyAny>)>,
) -> PyResult<Vec<Py<PyAny>>> {
    let memories = ranges.iter().map(|(_, _, buffer)| MemoryMut::of(buffer));
    let mut memories: Vec<_> = memories.collect::<PyResult<_>>()?;
    check_apart(&memories)?;
    let opened = Opened::open(py, cluster, ranges.iter().map(|(source, ..)| source))?;
    let slices = ranges.iter().zip(&mut memories);
    let slices = slices.map(|((source, offset, _), memory)| {
        let (open, _) = opened.find(py, source)?;
        Ok((open, *offset, memory.bytes()))
    });
    let results = read_all(py, slices.collect())?;
    let finished = results.into_iter().map(|read| or_exception(py, read));
    finished.collect()
}

fn source_length(py: Python<'_>, source: &Source<'_>) -> PyResult<u64> {
    match source {
        Source::File(file) => file.get().length(py),
        Source::Path(_) => Ok(0),
    }
}

/// The positions in a file of this length that two indexes of Python stand for.
fn resolve(length: u64, start: Option<i64>, end: Option<i64>) -> (u64, u64) {
    let position = |index: i64| match u64::try_from(index) {
        Ok(index) => index.min(length),
        Err(_) => length.saturating_sub(index.unsigned_abs()),
    };
    let start = start.map_or(0, position);
    let end = end.map_or(length, position);
    (start, end.max(start))
}

/// A file, an offset, and the memory for the bytes from there on.
type Slice<'a> = PyResult<(Open, u64, &'a mut [u8])>;

/// Reads all slices at the same time. Each has a result of its own.
fn read_all(py: Python<'_>, slices: Vec<Slice<'_>>) -> PyResult<Vec<PyResult<usize>>> {
    let mut results = Vec::with_capacity(slices.len());
    // The ranges of each connection. Usually there is one.
    let mut calls: Vec<(Connection, Vec<usize>, Vec<FileRange<'_>>)> = Vec::new();
    for (index, slice) in slices.into_iter().enumerate() {
        let (open, offset, into) = match slice {
            Ok(slice) => slice,
            Err(error) => {
                results.push(Err(error));
                continue;
            }
        };
        results.push(Ok(0));
        let range = FileRange {
            handle: open.handle,
            offset,
            into,
        };
        let same = calls.iter().position(|call| call.0.is(&open.connection));
        let call = same.unwrap_or(calls.len());
        if call == calls.len() {
            calls.push((open.connection, Vec::new(), Vec::new()));
        }
        calls[call].1.push(index);
        calls[call].2.push(range);
    }
    for (connection, indexes, ranges) in calls {
        let reading = connection.files.read_ranges(ranges, Some(lending()));
        let read = connection.threads.wait(py, reading)?;
        for (index, read) in indexes.into_iter().zip(read) {
            results[index] = read.map_err(|status| os_error(&status));
        }
    }
    Ok(results)
}

/// The result of each path, in their order.
async fn open_all(connection: &Connection, paths: &[Vec<u8>]) -> Vec<Result<(Open, u64), Status>> {
    let mut opened = Vec::with_capacity(paths.len());
    for some in paths.chunks(OPENS_MAX) {
        opened.extend(join_all(some.iter().map(|path| open(connection, path))).await);
    }
    opened
}

async fn open(connection: &Connection, path: &[u8]) -> Result<(Open, u64), Status> {
    let opened = open_path(connection, path, OFlags::RDONLY, 0).await?;
    let open = Open {
        connection: connection.clone(),
        handle: opened.handle,
    };
    Ok((open, opened.inode.length()))
}

fn or_exception<T>(py: Python<'_>, result: PyResult<T>) -> PyResult<Py<PyAny>>
where
    T: for<'py> IntoPyObject<'py>,
{
    match result {
        Ok(value) => value.into_py_any(py),
        Err(error) => error.into_py_any(py),
    }
}
