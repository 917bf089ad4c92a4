//! Stores the options of a server in its configuration, so that they apply at every start and a
//! service file needs none.

use std::{fs, io::ErrorKind, net::TcpListener, path::Path};

use anyhow::{Context as _, bail};
use common::config;
use toml_edit::{Array, DocumentMut, Value};
use types::access::{PATH_SEPARATOR, Role, at_with_key_of};

use super::CONFIG;
use crate::{
    args::{ServeArgs, StorageArgs},
    error::Usage,
};

/// Changes the file only where an option differs from it.
pub(crate) fn store(
    role: Role,
    args: &ServeArgs,
    storage: Option<&StorageArgs>,
) -> anyhow::Result<()> {
    let file = args.data.as_ref().map(|dir| dir.join(CONFIG));
    // Errors in the file are reported when it is loaded.
    let is_valid = |file: &std::path::PathBuf| {
        config::read(file).is_ok_and(|text| text.parse::<DocumentMut>().is_ok())
    };
    let Some(file) = file.filter(|file| !args.print_config && is_valid(file)) else {
        return Ok(());
    };
    let stored = config::read(&file)?.parse()?;
    let listen = args
        .listen
        .as_deref()
        .or(text_of(&stored, "listen"))
        .unwrap_or_default();
    let address = args.advertised(listen)?;
    if address.contains(PATH_SEPARATOR) && role::is_connectable(listen) {
        bail!(Usage(format!(
            "a server with several addresses cannot listen only at {listen}; add --listen 0.0.0.0:PORT"
        )));
    }
    check(role, args, &file)?;
    let disks = storage
        .iter()
        .flat_map(|it| &it.disk)
        .map(|dir| Ok(std::path::absolute(dir)?.display().to_string()));
    let disks: Vec<String> = disks.collect::<std::io::Result<_>>()?;
    let advertise = args
        .advertise
        .iter()
        .filter(|_| role != Role::Mgmtd)
        .cloned()
        .collect();
    let lists = [
        ("disks", disks),
        ("tags", storage.map(|it| it.tag.clone()).unwrap_or_default()),
        ("advertise", advertise),
    ];
    let admin_listen = args.admin_listen.map(|it| it.to_string());
    let texts = [
        ("listen", &args.listen),
        ("admin_listen", &admin_listen),
        ("name", &args.name),
    ];
    let edited = config::edit(&file, |document| {
        if role == Role::Mgmtd {
            move_member(document, args, &address);
        }
        for (key, text) in texts {
            if let Some(text) = text
                .as_deref()
                .filter(|text| text_of(document, key) != Some(text))
            {
                document[key] = toml_edit::value(text);
            }
        }
        for (key, list) in lists.iter().filter(|(_, list)| !list.is_empty()) {
            let old = document.get(key).and_then(|it| it.as_array());
            if !old
                .into_iter()
                .flatten()
                .map(Value::as_str)
                .eq(list.iter().map(|it| Some(&**it)))
            {
                document[key] = toml_edit::value(Array::from_iter(list));
            }
        }
    });
    edited
        .map(drop)
        .with_context(|| format!("cannot store the options in {}", file.display()))
}

/// Refuses what the start would refuse, so that a command that fails leaves the file as it was.
fn check(role: Role, args: &ServeArgs, file: &Path) -> anyhow::Result<()> {
    let dir = file.parent().unwrap_or(file);
    let data = super::setting(dir, "data").unwrap_or_else(|| dir.to_owned());
    let version = fs::read_to_string(data.join("VERSION")).unwrap_or_default();
    if let Some(other) = version
        .split(' ')
        .nth(1)
        .filter(|other| *other != role.word())
    {
        bail!(Usage(format!(
            "{} is the directory of a server with the role {other}; name another one",
            dir.display()
        )));
    }
    let is_used = fs::File::open(data.join("LOCK")).is_ok_and(|lock| lock.try_lock().is_err());
    if is_used && !args.no_start {
        bail!(
            "{} is in use by a server that runs; stop that first, or add --no-start to store the options for its next start",
            dir.display()
        );
    }
    if role == Role::Mgmtd && args.listen.as_ref().is_some_and(|it| it.ends_with(":0")) {
        bail!(Usage(super::NEEDS_PORT.to_owned()));
    }
    // The ports stay bound until all are tried, because two options may name the same one.
    let mut listeners = Vec::new();
    for address in args
        .listen
        .clone()
        .into_iter()
        .chain(args.admin_listen.map(|it| it.to_string()))
    {
        match TcpListener::bind(&address) {
            Err(error) if !is_used || error.kind() != ErrorKind::AddrInUse => {
                bail!("cannot listen at {address}: {error}; choose another address")
            }
            bound => listeners.push(bound),
        }
    }
    Ok(())
}

fn text_of<'a>(document: &'a DocumentMut, key: &str) -> Option<&'a str> {
    document.get(key)?.as_str()
}

/// A manager tells others its entry in `members`.
fn move_member(document: &mut DocumentMut, args: &ServeArgs, address: &str) -> Option<()> {
    let is_new = |listen: &&String| {
        text_of(document, "listen") != Some(listen)
            && !listen.starts_with("0.0.0.0:")
            && !listen.starts_with("[::]:")
    };
    args.advertise
        .first()
        .or(args.listen.as_ref().filter(is_new))?;
    let id = document.get("node_id")?.as_integer()?.to_string();
    let entry = document
        .get_mut("members")?
        .as_table_like_mut()?
        .get_mut(&id)?;
    let new = at_with_key_of(address, entry.as_str()?);
    if entry.as_str() != Some(&new) {
        *entry = toml_edit::value(new);
    }
    Some(())
}
