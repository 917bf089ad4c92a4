//! Public keys, and the addresses of servers that contain them (protocol section 15).

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// A public key (Ed25519, RFC 8032). It is displayed as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicKey(pub [u8; 32]);

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for text that is not a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key has 64 hexadecimal digits")]
pub struct ParseKeyError;

impl FromStr for PublicKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        parse_key(text).map(Self)
    }
}

/// Parses the 32 bytes of a public or secret key.
///
/// # Errors
/// When the text does not have 64 hexadecimal digits.
pub fn parse_key(text: &str) -> Result<[u8; 32], ParseKeyError> {
    let digits = text.as_bytes();
    if digits.len() != 64 || !digits.iter().all(u8::is_ascii_hexdigit) {
        return Err(ParseKeyError);
    }
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
        let pair = std::str::from_utf8(pair).map_err(|_| ParseKeyError)?;
        *byte = u8::from_str_radix(pair, 16).map_err(|_| ParseKeyError)?;
    }
    Ok(bytes)
}

/// Splits the address of a server, `host:port` or `host:port#KEY`, into the part that is connected
/// to and the key that the server must have.
///
/// # Errors
/// When there is a `#`, but no key after it.
pub fn split_address(address: &str) -> Result<(&str, Option<PublicKey>), ParseKeyError> {
    match address.split_once('#') {
        Some((host, key)) => Ok((host, Some(key.parse()?))),
        None => Ok((address, None)),
    }
}

/// Whether an address says which key its server must have.
pub fn has_key(address: &str) -> bool {
    address.contains('#')
}

/// The part of an address that people read: without the key.
pub fn without_key(address: &str) -> &str {
    address.split_once('#').map_or(address, |(host, _)| host)
}

/// The most paths of a server (protocol LK1).
pub const PATHS_MAX: usize = 8;
/// Stands between the paths in the address of a server: `host:port+host:port#KEY`.
pub const PATH_SEPARATOR: &str = "+";

/// Host and port of each path in an address.
pub fn paths(address: &str) -> impl Iterator<Item = &str> + Clone {
    without_key(address).split(PATH_SEPARATOR).take(PATHS_MAX)
}

/// The host of the first path in an address.
pub fn host_of(address: &str) -> &str {
    let first = paths(address).next().unwrap_or(address);
    first.rsplit_once(':').map_or(first, |(host, _)| host)
}

/// Host and port of one address with the key of another one, if that has a key. For a server that
/// has moved, or has a new key.
pub fn at_with_key_of(host: &str, keyed: &str) -> String {
    match keyed.split_once('#') {
        Some((_, key)) => format!("{}#{key}", without_key(host)),
        None => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_can_be_parsed_from_its_displayed_form() {
        let key = PublicKey(std::array::from_fn(|at| u8::try_from(at * 7).unwrap()));
        assert_eq!(key.to_string().parse(), Ok(key));
        let digits = "0".repeat(64);
        for wrong in [
            "",
            "1",
            &digits[1..],
            &format!("+{}", &digits[1..]),
            &"g".repeat(64),
            &"\u{e9}".repeat(32),
        ] {
            assert_eq!(wrong.parse::<PublicKey>(), Err(ParseKeyError), "{wrong}");
        }
    }

    #[test]
    fn the_key_of_an_address_follows_its_port() {
        let key = PublicKey([7; 32]);
        let address = format!("[::1]:9000#{key}");
        assert_eq!(split_address(&address), Ok(("[::1]:9000", Some(key))));
        assert_eq!(without_key(&address), "[::1]:9000");
        assert_eq!(split_address("host:1"), Ok(("host:1", None)));
        assert_eq!(split_address("host:1#"), Err(ParseKeyError));
        assert_eq!(at_with_key_of("b:2#old", "a:1#new"), "b:2#new");
        assert_eq!(at_with_key_of("b:2", "a:1"), "b:2");
    }
}
