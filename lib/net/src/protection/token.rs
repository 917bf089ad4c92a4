//! The token with which an operator sees paths and users on an admin port (protocol AU27).
//!
//! It is a public key and a signature of that key. So no server stores a secret for it, each
//! server can check it with the list, and it ends when the key is removed. The port speaks plain
//! HTTP, and a token that is read there gives nothing else that the key may do.

use rustls::SignatureScheme;
use types::access::{PublicKey, Role, parse_key};

use super::{KeyError, Protection, SecretKey, provider};

/// What is signed. In TLS, a key signs only texts that begin with spaces (RFC 8446, 4.4.3).
const MESSAGE: &[u8] = b"penstock: token for the admin port";

impl SecretKey {
    /// The token of this key, in hexadecimal digits. It is always the same.
    ///
    /// # Errors
    /// `Refused`
    pub fn token(&self) -> Result<String, KeyError> {
        let (certified, public) = self.certify()?;
        let signer = certified.key.choose_scheme(&[SignatureScheme::ED25519]);
        let cannot = || rustls::Error::General("it cannot sign".to_owned());
        let signature = signer.ok_or_else(cannot).and_then(|it| it.sign(MESSAGE));
        let signature = signature.map_err(KeyError::Refused)?;
        let halves = signature.as_chunks().0.iter().copied().map(PublicKey);
        let parts = [public].into_iter().chain(halves);
        Ok(parts.map(|part| part.to_string()).collect())
    }
}

impl Protection {
    /// Whether this is the token of an admin or viewer on the list.
    pub fn is_token(&self, token: &str) -> bool {
        let part = |index: usize| parse_key(token.get(64 * index..64 * (index + 1))?).ok();
        let (Some(key), Some(first), Some(second), 192) = (part(0), part(1), part(2), token.len())
        else {
            return false;
        };
        let may_view = self.identify_key(PublicKey(key)).is_some_and(|it| {
            matches!(it.principal.role, Role::Admin | Role::Viewer) && !it.principal.invited
        });
        let schemes = provider().signature_verification_algorithms.mapping.iter();
        let mut algorithms = schemes
            .filter(|(scheme, _)| *scheme == SignatureScheme::ED25519)
            .flat_map(|(_, all)| *all);
        let signature = [first, second].concat();
        may_view && algorithms.any(|it| it.verify_signature(&key, MESSAGE, &signature).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use types::access::Principal;

    use super::*;
    use crate::protection::{Afterwards, Grants, Principals};

    #[test]
    fn only_the_whole_token_of_a_listed_admin_or_viewer_counts() {
        let [key, other] = [(); 2].map(|()| SecretKey::generate().unwrap());
        let (token, server) = (
            key.token().unwrap(),
            Protection::without_key(Afterwards::Plain),
        );
        for role in Role::ALL {
            let entry = Principal {
                name: "ada".to_owned(),
                role,
                node: None,
                invited: false,
            };
            server.set_principals([(key.public().unwrap(), entry)].into(), Grants::new());
            assert_eq!(
                server.is_token(&token),
                [Role::Admin, Role::Viewer].contains(&role)
            );
        }
        assert!(server.is_token(&token));
        let mixed = format!("{}{}", &token[..64], &other.token().unwrap()[64..]);
        for wrong in [
            "",
            &token[..191],
            &format!("{token}0"),
            &mixed,
            &"\u{20ac}".repeat(64),
        ] {
            assert!(!server.is_token(wrong), "{wrong}");
        }
        server.set_principals(Principals::new(), Grants::new());
        assert!(!server.is_token(&token));
    }
}
