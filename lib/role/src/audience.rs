//! Who reads a page of the admin port, and may therefore see paths and users (protocol AU27).

use common::http::{Answer, Page};
use net::Endpoint;

/// The reader of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// It has no token. It sees health and numbers, but no text that could name a file or a user.
    Public,
    /// It has a token, or the cluster is open and has no secrets.
    Operator,
}

impl Audience {
    /// A page whose content depends on its reader. A wrong token gets an error, so that a scraper
    /// does not lose metrics unnoticed.
    pub fn page(
        path: &'static str,
        endpoint: &Endpoint,
        make: impl Fn(Self) -> Answer + Send + Sync + 'static,
    ) -> Page {
        let protection = endpoint.protection().cloned();
        Page::with_token(path, move |token| {
            match (protection.as_ref().filter(|it| !it.is_open()), token) {
                (Some(_), None) => make(Self::Public),
                (Some(protection), Some(token)) if !protection.is_token(token) => {
                    Answer::wrong_token()
                }
                _ => make(Self::Operator),
            }
        })
    }
}
