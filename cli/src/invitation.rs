//! What `penstock admin access invite` prints, and a new server uses to join (`join`).

use std::{fmt, str::FromStr};

use net::protection::SecretKey;
use types::access::split_address;

/// What `penstock admin access invite` prints: a key that works once, and the addresses of the
/// managers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Invitation {
    pub(crate) key: SecretKey,
    pub(crate) managers: Vec<String>,
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}@{}",
            self.key.to_secret_text(),
            self.managers.join(",")
        )
    }
}

impl FromStr for Invitation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = "this is no invitation; copy the whole line that `penstock admin access invite` has printed";
        let (key, managers) = text.split_once('@').ok_or(wrong)?;
        let managers: Vec<String> = managers.split(',').map(str::to_owned).collect();
        let has_key = |address: &String| matches!(split_address(address), Ok((_, Some(_))));
        if !managers.iter().all(has_key) {
            return Err(wrong.to_owned());
        }
        let key = key.parse().map_err(|_| wrong)?;
        Ok(Self { key, managers })
    }
}

#[cfg(test)]
mod tests {
    use types::access::PublicKey;

    use super::*;

    #[test]
    fn an_invitation_can_be_parsed_from_its_displayed_form() {
        let key = SecretKey::generate().unwrap();
        let managers = [1, 2].map(|port| format!("h:{port}#{}", PublicKey([port; 32])));
        let invitation = Invitation {
            key,
            managers: managers.to_vec(),
        };
        let text = invitation.to_string();
        assert_eq!(text.parse(), Ok(invitation));
        let half = &text[..text.len() - 1];
        for wrong in ["", "@", half, &text.replace('@', "")] {
            assert!(wrong.parse::<Invitation>().is_err(), "{wrong}");
        }
    }
}
