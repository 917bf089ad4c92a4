//! How a process proves who it is, and which others it serves (protocol section 15).
//!
//! An endpoint with a `Protection` begins each connection with TLS 1.3 (RFC 8446), in which both
//! sides show their public keys (RFC 7250). There are no certificates, so nothing expires. A client
//! connects only to the server whose key is in its address (`host:port#KEY`). A server accepts only
//! the keys that the managers' log lists.
//!
//! In an open cluster, a process may have no key, and can get one while it runs. There, a
//! connection uses TLS if both sides have keys, and servers accept every client (AU19).

mod token;

use std::{
    collections::BTreeMap,
    fmt,
    str::FromStr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{env::Instant, sync::RwLock};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, DistinguishedName,
    Error, ServerConfig, ServerConnection, SignatureScheme,
    client::{
        AlwaysResolvesClientRawPublicKeys, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring, verify_tls13_signature_with_raw_key},
    pki_types::{
        CertificateDer, IpAddr, Ipv4Addr, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer,
        UnixTime,
    },
    server::{
        AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    time_provider::TimeProvider,
    version::TLS13,
};
use tokio::sync::watch;
use types::{
    access::{Admission, ParseKeyError, Policy, Principal, PublicKey, parse_key, without_key},
    capability::Secret,
    grant::Grant,
    id::ClientId,
    rpc::access::PrincipalList,
    status::{Status, StatusCode},
    version::RoutingVersion,
};

use crate::{
    capabilities::{Limited, Secrets},
    fence::Fence,
};

/// What precedes the 32 bytes of a secret key in its standard form (PKCS #8, RFC 8410).
const SECRET_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// What precedes the 32 bytes of a public key in its standard form (RFC 8410).
const PUBLIC_PREFIX: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

/// The processes and people that may connect, by their keys.
pub type Principals = BTreeMap<PublicKey, Principal>;

/// The grants of clients, by their names.
pub type Grants = BTreeMap<String, Grant>;

/// Who may connect, and with which limits.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct List {
    principals: Principals,
    grants: Grants,
}

impl List {
    /// Whether the list still has a client as it was when its connection began.
    pub(crate) fn has(&self, client: &Identified) -> bool {
        let grant = client.limited.as_ref().map(|limited| &*limited.grant);
        self.principals.get(&client.key) == Some(&client.principal)
            && self.grants.get(&client.principal.name) == grant
    }
}

/// A secret key (Ed25519, RFC 8032). **Everyone who has it can do everything that its owner can
/// do.** As text it has 64 hexadecimal digits.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey([u8; 32]);

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey")
    }
}

impl FromStr for SecretKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        parse_key(text).map(Self)
    }
}

/// Why keys cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KeyError {
    /// The system has no random numbers.
    #[error("the system returns no random numbers for a key")]
    Random,
    /// The library refuses the key.
    #[error("the key cannot be used: {0}")]
    Refused(Error),
}

impl SecretKey {
    /// Makes a new key.
    ///
    /// # Errors
    /// `Random`
    pub fn generate() -> Result<Self, KeyError> {
        random().map(Self)
    }

    /// The text that `from_str` reads. It must be kept secret.
    pub fn to_secret_text(&self) -> String {
        PublicKey(self.0).to_string()
    }

    /// The public key that belongs to it.
    ///
    /// # Errors
    /// `Refused`
    pub fn public(&self) -> Result<PublicKey, KeyError> {
        Ok(self.certify()?.1)
    }

    /// The key in the form that the library needs, and the public key.
    fn certify(&self) -> Result<(Arc<CertifiedKey>, PublicKey), KeyError> {
        let standard = [&SECRET_PREFIX[..], &self.0].concat();
        let signing = ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(standard));
        let signing = signing.map_err(KeyError::Refused)?;
        let public = signing.public_key().and_then(|key| public_key(&key));
        let unknown = || KeyError::Refused(Error::General("it has no public key".to_owned()));
        let public = public.ok_or_else(unknown)?;
        let shown = CertificateDer::from([&PUBLIC_PREFIX[..], &public.0].concat());
        Ok((Arc::new(CertifiedKey::new(vec![shown], signing)), public))
    }
}

/// Makes a new secret for capabilities.
///
/// # Errors
/// `Random`
pub fn new_secret(generation: RoutingVersion) -> Result<Secret, KeyError> {
    Ok(Secret {
        id: random()?,
        key: random()?,
        generation,
    })
}

/// Bytes that cannot be guessed, unlike those of `Env`.
fn random<const LENGTH: usize>() -> Result<[u8; LENGTH], KeyError> {
    let mut bytes = [0; LENGTH];
    let filled = provider().secure_random.fill(&mut bytes);
    filled.map(|()| bytes).map_err(|_| KeyError::Random)
}

/// The id of a client with this key. Its upper half is the beginning of the key, and its lower half
/// that of `number` (protocol AU9).
pub(crate) fn client_id(key: PublicKey, number: u128) -> ClientId {
    let mut bytes = number.to_be_bytes();
    bytes[..8].copy_from_slice(&key.0[..8]);
    ClientId(u128::from_be_bytes(bytes))
}

/// The key in its standard form; `None` if it is of another kind.
fn public_key(standard: &[u8]) -> Option<PublicKey> {
    let key = standard.strip_prefix(&PUBLIC_PREFIX)?;
    key.try_into().ok().map(PublicKey)
}

fn provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    #[allow(
        deprecated,
        reason = "aws-lc, which has post-quantum algorithms, takes minutes to compile"
    )]
    let make = || {
        Arc::new(CryptoProvider {
            // The default is P-384, with which a handshake takes four times as long.
            kx_groups: vec![ring::kx_group::X25519],
            // It is as strong as that key exchange, and has 10 rounds instead of 14.
            cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
            ..ring::default_provider()
        })
    };
    PROVIDER.get_or_init(make)
}

/// The library asks for the time, but nothing here depends on it. So clocks may be wrong.
#[derive(Debug)]
struct NoClock;

impl TimeProvider for NoClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::ZERO))
    }
}

/// Who has opened a connection to a protected server.
#[derive(Clone, Debug)]
pub struct Identified {
    /// Its key.
    pub key: PublicKey,
    /// Its entry on the list.
    pub principal: Principal,
    /// Its limits, if it has a grant.
    pub limited: Option<Limited>,
}

impl Identified {
    /// Checks that it may use the id of a client. With the id of another one, it could end the
    /// locks and sessions of that client, or use up the numbers of its requests (protocol AU9).
    ///
    /// # Errors
    /// `Unauthorized`
    pub fn check_client(&self, client: ClientId) -> Result<(), Status> {
        if self.limited.is_none() || client_id(self.key, client.0) == client {
            return Ok(());
        }
        let name = &self.principal.name;
        let message = format!("the id of the client does not belong to the key of `{name}`");
        Err(Status::new(StatusCode::Unauthorized, message).refused())
    }
}

/// What is sent after both sides have greeted each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Afterwards {
    /// Everything is encrypted: names of files, and changes of the cluster.
    Encrypted,
    /// Nothing is encrypted if the cluster trusts its network, unless the client asks for it.
    /// Encryption takes more processor time than the rest of a transfer.
    Plain,
}

/// The key of this process, and the list of the keys that it accepts. Cheap to clone; clones share
/// the list.
#[derive(Clone)]
pub struct Protection(Arc<Keys>);

/// The key of this process, in the forms that are needed.
struct Own {
    key: PublicKey,
    certified: Arc<CertifiedKey>,
    server: Arc<ServerConfig>,
}

struct Keys {
    own: RwLock<Option<Arc<Own>>>,
    fence: RwLock<Arc<Fence>>,
    /// How many keys this process has had.
    key_count: AtomicU64,
    /// The key of this process, if the list says that it is to be replaced.
    outdated: watch::Sender<Option<PublicKey>>,
    known: watch::Sender<Arc<List>>,
    /// The version of the list.
    version: AtomicU64,
    afterwards: Afterwards,
    secrets: Arc<Secrets>,
    /// `None` while it is not known. Then only listed keys are accepted.
    policy: watch::Sender<Option<Policy>>,
}

impl fmt::Debug for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Protection").field(&self.own_key()).finish()
    }
}

impl Protection {
    /// The protection of a client, or of a server that has no list yet.
    ///
    /// # Errors
    /// When the key cannot be used.
    pub fn new(key: &SecretKey, afterwards: Afterwards) -> Result<Self, KeyError> {
        let protection = Self::without_key(afterwards);
        protection.set_key(key)?;
        Ok(protection)
    }

    /// For a process of an open cluster. It accepts every client, and does not check who answers
    /// it.
    pub fn without_key(afterwards: Afterwards) -> Self {
        Self(Arc::new(Keys {
            own: RwLock::default(),
            fence: RwLock::default(),
            key_count: AtomicU64::new(0),
            outdated: watch::Sender::default(),
            known: watch::Sender::default(),
            version: AtomicU64::new(0),
            afterwards,
            policy: watch::Sender::default(),
            secrets: Arc::default(),
        }))
    }

    /// Uses this key from now on. Connections that this process has opened are replaced before
    /// their next request.
    ///
    /// # Errors
    /// When the key cannot be used.
    pub fn set_key(&self, key: &SecretKey) -> Result<(), KeyError> {
        let (certified, key) = key.certify()?;
        let verifier = KnownClients(self.subscribe(), self.policies());
        let builder = ServerConfig::builder_with_details(provider().clone(), Arc::new(NoClock));
        let versions = builder.with_protocol_versions(&[&TLS13]);
        let mut server = versions
            .map_err(KeyError::Refused)?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(
                certified.clone(),
            )));
        // A resumed session would not check the list again.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        *self.0.own.write() = Some(Arc::new(Own {
            key,
            certified,
            server: Arc::new(server),
        }));
        self.0.key_count.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// The public key of this process, if it has one.
    pub fn own_key(&self) -> Option<PublicKey> {
        self.0.own.read().as_ref().map(|own| own.key)
    }

    fn own(&self) -> Result<Arc<Own>, Error> {
        let own = self.0.own.read().clone();
        own.ok_or_else(|| Error::General("this process has no key".to_owned()))
    }

    /// A number that changes whenever this process gets a key.
    pub(crate) fn key_count(&self) -> u64 {
        self.0.key_count.load(Ordering::Acquire)
    }

    /// The address of this server, `host:port`, with its key if it has one.
    pub fn address(&self, host: &str) -> String {
        match self.own_key() {
            Some(key) => format!("{}#{key}", without_key(host)),
            None => host.to_owned(),
        }
    }

    /// Replaces the list of those who may connect. Connections of others are closed, and so are
    /// those of clients whose grant has changed.
    pub fn set_principals(&self, principals: Principals, grants: Grants) {
        let list = List { principals, grants };
        self.0.known.send_if_modified(|known| {
            let is_new = **known != list;
            if is_new {
                *known = Arc::new(list);
            }
            is_new
        });
    }

    /// Like `set_principals`, for a list with a version, which the server confirms to the manager.
    pub fn set_list(&self, list: PrincipalList) {
        Fence::replace(&mut self.0.fence.write(), list.evicted);
        self.set_principals(list.principals, list.grants);
        self.0.version.store(list.version.0, Ordering::Release);
        let own = self.own_key().filter(|key| list.renewing.contains(key));
        self.0.outdated.send_replace(own);
    }

    pub(crate) fn fence(&self) -> Arc<Fence> {
        self.0.fence.read().clone()
    }

    /// Waits until the list says that the present key of this server is to be replaced.
    pub async fn until_outdated(&self) {
        let mut outdated = self.0.outdated.subscribe();
        let is_own = |key: &Option<PublicKey>| key.is_some() && *key == self.own_key();
        // The sender belongs to `self`, so this does not fail.
        let _found = outdated.wait_for(is_own).await.is_ok();
    }

    /// Takes the secret for capabilities that a manager has just sent.
    pub fn learn_secret(&self, secret: Secret, now: Instant) {
        self.0.secrets.learn(secret, now);
    }

    /// The version of the list that is used; 0 for none.
    pub fn version(&self) -> RoutingVersion {
        RoutingVersion(self.0.version.load(Ordering::Acquire))
    }

    /// A receiver of every new list.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<List>> {
        self.0.known.subscribe()
    }

    /// Replaces the policy; `None` if it is not known. Connections that contradict it are ended. It
    /// must be set before the list that it belongs to, so that no client of that list is served
    /// under an older policy.
    pub fn set_policy(&self, policy: Option<Policy>) {
        let sender = &self.0.policy;
        sender.send_if_modified(|known| std::mem::replace(known, policy) != policy);
    }

    /// What applies to new connections, if that is known.
    pub fn policy(&self) -> Option<Policy> {
        *self.0.policy.borrow()
    }

    /// A receiver of every new policy.
    pub fn policies(&self) -> watch::Receiver<Option<Policy>> {
        self.0.policy.subscribe()
    }

    /// Whether this process talks with others that have no listed key.
    pub fn is_open(&self) -> bool {
        admits_everyone(self.policy()) || self.own_key().is_none()
    }

    pub(crate) fn afterwards(&self) -> Afterwards {
        self.0.afterwards
    }

    /// The server's side of a new connection.
    pub(crate) fn accept(&self) -> Result<rustls::Connection, Error> {
        ServerConnection::new(self.own()?.server.clone()).map(rustls::Connection::from)
    }

    /// The client's side of a new connection to the server with this key.
    pub(crate) fn connect(&self, server: PublicKey) -> Result<rustls::Connection, Error> {
        let builder = ClientConfig::builder_with_details(provider().clone(), Arc::new(NoClock));
        let mut config = builder
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ExpectedServer(server)))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(
                self.own()?.certified.clone(),
            )));
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        // The server is identified by its key. This name is not sent.
        let name = ServerName::IpAddress(IpAddr::V4(Ipv4Addr::from([0; 4])));
        ClientConnection::new(Arc::new(config), name).map(rustls::Connection::from)
    }

    /// Who has this key.
    pub fn identify_key(&self, key: PublicKey) -> Option<Identified> {
        let list = self.0.known.borrow().clone();
        let principal = list.principals.get(&key).cloned()?;
        let limited = |grant| Limited::new(&principal.name, grant, self.0.secrets.clone());
        Some(Identified {
            key,
            limited: list.grants.get(&principal.name).map(limited),
            principal,
        })
    }

    /// Whether this server refuses every client, because its key was removed or it has no list yet.
    pub fn refuses_all(&self) -> bool {
        !self.has_list() && self.own_key().is_some()
    }

    /// Whether this server has a list yet.
    pub(crate) fn has_list(&self) -> bool {
        !self.0.known.borrow().principals.is_empty()
    }
}

/// The key at the other end of a connection that has begun.
pub(crate) fn peer_key(session: &rustls::Connection) -> Option<PublicKey> {
    public_key(session.peer_certificates()?.first()?)
}

fn admits_everyone(policy: Option<Policy>) -> bool {
    policy.is_some_and(|policy| policy.admission == Admission::Everyone)
}

/// Accepts the clients on the list, and in an open cluster all others as well.
#[derive(Debug)]
struct KnownClients(watch::Receiver<Arc<List>>, watch::Receiver<Option<Policy>>);

/// Accepts one server.
#[derive(Debug)]
struct ExpectedServer(PublicKey);

/// The answer to a key that is not accepted. The peer gets the alert `access_denied`.
fn denied() -> Error {
    Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}

fn verify(
    message: &[u8],
    key: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &provider().signature_verification_algorithms;
    let key = SubjectPublicKeyInfoDer::from(key.as_ref());
    verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
}

impl ClientCertVerifier for KnownClients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let key = public_key(key).ok_or_else(denied)?;
        let known = &self.0.borrow().principals;
        match known.contains_key(&key) || admits_everyone(*self.1.borrow()) {
            true => Ok(ClientCertVerified::assertion()),
            // The client tries again for longer than after a refusal.
            false if known.is_empty() => Err(Error::General("there is no list yet".to_owned())),
            false => Err(denied()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(denied())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ServerCertVerifier for ExpectedServer {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if public_key(key) == Some(self.0) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(denied())
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(denied())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
