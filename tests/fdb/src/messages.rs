//! What the library asks of a store, and the encoding of that for the socket of the server: lists
//! of byte strings.

use std::{
    io::{self, Read},
    ops::Range,
};

use crate::{
    Code,
    store::{Commit, Key, Limits, Mutation, Page, Store},
};

pub(crate) enum Request {
    ReadVersion {
        is_urgent: bool,
    },
    Get {
        version: u64,
        key: Key,
    },
    Page {
        version: u64,
        range: Range<Key>,
        limits: Limits,
    },
    Commit {
        commit: Commit,
        is_urgent: bool,
    },
}

pub(crate) enum Reply {
    Version(u64),
    Value(Option<Vec<u8>>),
    Page(Page),
    /// `None` if the commit wrote nothing.
    Committed(Option<u64>),
}

impl Request {
    pub(crate) fn run(self, store: &mut Store) -> Result<Reply, Code> {
        Ok(match self {
            Self::ReadVersion { .. } => Reply::Version(store.version()),
            Self::Get { version, key } => Reply::Value(store.check(version)?.get(&key, version)),
            Self::Page {
                version,
                range,
                limits,
            } => Reply::Page(store.check(version)?.page(range, limits, version)),
            Self::Commit { commit, .. } => Reply::Committed(store.commit(commit)?),
        })
    }
}

/// A message. On the socket, it and each of its fields begin with their lengths.
#[derive(Default)]
pub(crate) struct Fields(std::collections::VecDeque<Vec<u8>>);

impl Fields {
    pub(crate) fn read(from: &mut impl Read) -> io::Result<Self> {
        fn length(from: &mut impl Read) -> io::Result<usize> {
            let mut bytes = [0; 4];
            from.read_exact(&mut bytes)?;
            Ok(u32::from_le_bytes(bytes) as usize)
        }
        let fields = (0..length(from)?).map(|_| {
            let mut field = vec![0; length(from)?];
            from.read_exact(&mut field).map(|()| field)
        });
        fields.collect::<io::Result<_>>().map(Self)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let length = |length: usize| u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
        let fields = self
            .0
            .iter()
            .flat_map(|field| length(field.len()).into_iter().chain(field.iter().copied()));
        length(self.0.len()).into_iter().chain(fields).collect()
    }

    fn add(&mut self, numbers: &[u64], fields: impl IntoIterator<Item = Vec<u8>>) {
        self.0.extend(
            numbers
                .iter()
                .map(|number| number.to_le_bytes().to_vec())
                .chain(fields),
        );
    }

    fn bytes(&mut self) -> Option<Vec<u8>> {
        self.0.pop_front()
    }

    fn word(&mut self) -> Option<[u8; 8]> {
        self.bytes()?.try_into().ok()
    }

    fn number(&mut self) -> Option<u64> {
        self.word().map(u64::from_le_bytes)
    }

    fn size(&mut self) -> Option<usize> {
        self.number()?.try_into().ok()
    }

    fn range(&mut self) -> Option<Range<Key>> {
        Some(self.bytes()?..self.bytes()?)
    }

    pub(crate) fn of_request(id: u64, request: Request) -> Self {
        let mut fields = Self::default();
        match request {
            Request::ReadVersion { is_urgent } => fields.add(&[id, 0, is_urgent.into()], []),
            Request::Get { version, key } => fields.add(&[id, 1, version], [key]),
            Request::Page {
                version,
                range,
                limits,
            } => {
                let numbers = [
                    id,
                    2,
                    version,
                    limits.items as u64,
                    limits.bytes as u64,
                    limits.reverse.into(),
                ];
                fields.add(&numbers, [range.start, range.end]);
            }
            Request::Commit { commit, is_urgent } => {
                let failure = commit.failure.unwrap_or(0).unsigned_abs().into();
                fields.add(
                    &[
                        id,
                        3,
                        is_urgent.into(),
                        commit.read_version.unwrap_or(0),
                        failure,
                    ],
                    [],
                );
                commit
                    .reads
                    .into_iter()
                    .for_each(|range| fields.add(&[0], [range.start, range.end]));
                commit
                    .writes
                    .into_iter()
                    .for_each(|range| fields.add(&[1], [range.start, range.end]));
                for mutation in commit.mutations {
                    match mutation {
                        Mutation::Set(key, value) => fields.add(&[2], [key, value]),
                        Mutation::ClearRange(range) => fields.add(&[3], [range.start, range.end]),
                        Mutation::Add(key, number) => fields.add(&[4], [key, number.into()]),
                        Mutation::Max(key, number) => fields.add(&[5], [key, number.into()]),
                        Mutation::SetStamped(key, position, value) => {
                            fields.add(&[6, position as u64], [key, value])
                        }
                    }
                }
            }
        }
        fields
    }

    pub(crate) fn into_request(mut self) -> Option<(u64, Request)> {
        let (id, kind, first) = (self.number()?, self.number()?, self.number()?);
        let request = match kind {
            0 => Request::ReadVersion {
                is_urgent: first != 0,
            },
            1 => Request::Get {
                version: first,
                key: self.bytes()?,
            },
            2 => {
                let limits = Limits {
                    items: self.size()?,
                    bytes: self.size()?,
                    reverse: self.number()? != 0,
                };
                Request::Page {
                    version: first,
                    limits,
                    range: self.range()?,
                }
            }
            _ => Request::Commit {
                commit: self.commit()?,
                is_urgent: first != 0,
            },
        };
        Some((id, request))
    }

    fn commit(&mut self) -> Option<Commit> {
        let mut commit = Commit {
            read_version: Some(self.number()?).filter(|version| *version > 0),
            failure: Code::try_from(self.number()?)
                .ok()
                .filter(|code| *code != 0),
            ..Commit::default()
        };
        while let Some(kind) = self.number() {
            match kind {
                0 => commit.reads.push(self.range()?),
                1 => commit.writes.push(self.range()?),
                2 => commit
                    .mutations
                    .push(Mutation::Set(self.bytes()?, self.bytes()?)),
                3 => commit.mutations.push(Mutation::ClearRange(self.range()?)),
                4 => commit
                    .mutations
                    .push(Mutation::Add(self.bytes()?, self.word()?)),
                5 => commit
                    .mutations
                    .push(Mutation::Max(self.bytes()?, self.word()?)),
                _ => {
                    let position = self.size()?;
                    commit.mutations.push(Mutation::SetStamped(
                        self.bytes()?,
                        position,
                        self.bytes()?,
                    ));
                }
            }
        }
        Some(commit)
    }

    pub(crate) fn of_reply(id: u64, reply: Result<Reply, Code>) -> Self {
        let mut fields = Self::default();
        match reply {
            Err(code) => fields.add(&[id, 0, code.unsigned_abs().into()], []),
            Ok(Reply::Version(version)) => fields.add(&[id, 1, version], []),
            Ok(Reply::Value(value)) => fields.add(&[id, 2, 0], value),
            Ok(Reply::Page((items, more))) => fields.add(
                &[id, 3, more.into()],
                items.into_iter().flat_map(<[_; 2]>::from),
            ),
            Ok(Reply::Committed(version)) => fields.add(&[id, 4, version.unwrap_or(0)], []),
        }
        fields
    }

    pub(crate) fn into_reply(mut self) -> Option<(u64, Result<Reply, Code>)> {
        let (id, kind, number) = (self.number()?, self.number()?, self.number()?);
        let reply = match kind {
            0 => Err(number.try_into().ok()?),
            1 => Ok(Reply::Version(number)),
            2 => Ok(Reply::Value(self.bytes())),
            3 => {
                let items = std::iter::from_fn(|| Some((self.bytes()?, self.bytes()?)));
                Ok(Reply::Page((items.collect(), number != 0)))
            }
            _ => Ok(Reply::Committed(
                Some(number).filter(|version| *version > 0),
            )),
        };
        Some((id, reply))
    }
}
