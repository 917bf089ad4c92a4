//! `penstock-csi setup` runs beside each manager of the chart, and does what an operator would do
//! for a new cluster (protocol KU19).
//!
//! It uses the commands of `penstock admin`, and only adds what is missing. So it can end at any
//! moment. It replaces invitations that have expired, but no key that an operator has removed.

mod secrets;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use common::{env::Env, shutdown};
use discovery::{ClientKey, ClusterConfig, MgmtdClient};
use serde_json::Value;
use tokio::process::Command;
use types::{
    access::PublicKey,
    routing::RoutingInfo,
    rpc::{
        access::WatchPrincipalsRequest,
        mgmtd::{GetManagers, GetSpace, WatchPrincipals, WatchRouting, WatchRoutingRequest},
    },
    version::RoutingVersion,
};

use self::secrets::{Secret, Secrets};

/// The pause between two rounds, and while something is missing.
const PAUSE: Duration = Duration::from_secs(10);
const SHORT_PAUSE: Duration = Duration::from_secs(1);
/// How long the managers may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// The cluster file of an operator, in the directory of a manager. `penstock` finds it there.
const ADMIN_FILE: &str = "admin.toml";
/// The invitations that have a Secret, in the order in which they are needed.
const INVITATIONS: [Content; 3] = [
    Content::Invitation("mgmtd"),
    Content::Invitation("meta"),
    Content::Invitation("storage"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct SetupArgs {
    /// The directory of the manager. It gets the key of an admin.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The name of this pod. Only the one whose name ends with -0 creates what is missing.
    #[arg(long, value_name = "NAME")]
    pod: String,
    /// The beginning of the names of the Secrets.
    #[arg(long, value_name = "NAME")]
    release: String,
    /// A JSON file with `storage_nodes`, `replicas` and `backup_key`. It is read again in each
    /// round.
    #[arg(long, value_name = "FILE")]
    settings: PathBuf,
    /// The tree for the claims.
    #[arg(long, value_name = "PATH", default_value = "/kubernetes")]
    tree: String,
}

/// The values of the chart that can change without a restart of the managers.
#[derive(Debug, serde::Deserialize)]
struct Settings {
    /// The chains are created when so many storage nodes have joined.
    storage_nodes: usize,
    /// The replicas of each chain.
    replicas: u32,
    /// Whether a Secret gets the key of an admin, for backups.
    backup_key: bool,
}

/// What a Secret contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// A standing invitation for this role.
    Invitation(&'static str),
    DriverKey,
    BackupKey,
}

impl Content {
    /// The end of the name of the Secret.
    fn word(self) -> String {
        match self {
            Self::Invitation(role) => format!("{role}-invitation"),
            Self::DriverKey => "key".to_owned(),
            Self::BackupKey => "backup-key".to_owned(),
        }
    }

    /// The name of the file in the Secret.
    fn file(self) -> &'static str {
        match self {
            Self::Invitation(_) => "invitation",
            Self::DriverKey | Self::BackupKey => "cluster.toml",
        }
    }

    /// The same key with other addresses of managers.
    fn with_managers(self, text: &str, managers: &[String]) -> anyhow::Result<String> {
        if let Self::Invitation(_) = self {
            let (key, _) = text.split_once('@').context("it has no invitation")?;
            return Ok(format!("{key}@{}", managers.join(",")));
        }
        // The error of the parser would show the key.
        let config: ClusterConfig = toml::from_str(text)
            .ok()
            .context("it has no cluster file")?;
        let mgmtd = managers.to_vec();
        Ok(toml::to_string(&ClusterConfig { mgmtd, ..config })?)
    }
}

struct Setup<'a> {
    env: &'a Env,
    args: &'a SetupArgs,
    secrets: Secrets,
}

/// Runs until this process is asked to end.
pub(crate) async fn run(env: &Env, args: &SetupArgs) -> anyhow::Result<()> {
    let (asked, secrets) = (shutdown::termination(), Secrets::of_pod()?);
    let setup = Setup { env, args, secrets };
    let rounds = async {
        let mut logged = String::new();
        loop {
            let (state, pause) = match setup.round().await {
                Ok(()) => ("nothing is missing".to_owned(), PAUSE),
                Err(error) => (format!("waiting: {error:#}"), SHORT_PAUSE),
            };
            if state != logged {
                tracing::info!("{state}");
                logged = state;
            }
            env.sleep(pause).await;
        }
    };
    tokio::select! {
        never = rounds => never,
        asked = asked => asked.context("listen for SIGTERM and SIGINT"),
    }
}

/// The key under which the managers list an invitation.
fn key_of_invitation(text: &str) -> Option<PublicKey> {
    let key: ClientKey = text.split_once('@')?.0.parse().ok()?;
    key.0?.public().ok()
}

fn text_of(path: &Path) -> anyhow::Result<&str> {
    path.to_str()
        .with_context(|| format!("{} is not UTF-8", path.display()))
}

impl Setup<'_> {
    async fn round(&self) -> anyhow::Result<()> {
        let (data, file) = (&self.args.data, self.args.data.join(ADMIN_FILE));
        ensure!(
            data.join("config.toml").exists(),
            "the manager has not started yet"
        );
        if !file.exists() {
            self.admin(&["access", "recover", text_of(data)?, text_of(&file)?])
                .await?;
        }
        let managers = MgmtdClient::of_file(self.env, ClusterConfig::load(&file)?)?;
        let group = managers
            .call::<GetManagers>(&(), self.env.now() + ANSWER_LIMIT)
            .await?;
        let cluster = group
            .cluster
            .context("the cluster has no id yet")?
            .to_string();
        // Each pod does this, because the first one needs an invitation after the loss of its
        // volume.
        for content in INVITATIONS {
            self.renew_invitation(content, &cluster, &managers).await?;
        }
        if !self.args.pod.ends_with("-0") {
            return Ok(());
        }
        let settings = common::config::read(&self.args.settings)?;
        let settings: Settings =
            serde_json::from_str(&settings).context("cannot use the settings")?;
        let addresses = Vec::from_iter(group.members.into_iter().map(|(_, address)| address));
        for content in self.update_secrets(&settings, &cluster, &addresses).await? {
            if content == Content::DriverKey {
                self.create_chains(&settings, &managers).await?;
                self.admin(&["tree", "create", &self.args.tree]).await?;
            }
            self.fill_secret(content, &cluster, None).await?;
        }
        Ok(())
    }

    fn secret_name(&self, content: Content) -> String {
        format!("{}-{}", self.args.release, content.word())
    }

    /// Puts the present managers into the Secrets, so that a pod can start although the first
    /// manager is lost. Returns the missing ones, in the order in which they are needed.
    async fn update_secrets(
        &self,
        settings: &Settings,
        cluster: &str,
        managers: &[String],
    ) -> anyhow::Result<Vec<Content>> {
        let keys = [Content::DriverKey]
            .into_iter()
            .chain(settings.backup_key.then_some(Content::BackupKey));
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for content in INVITATIONS.into_iter().chain(keys) {
            let name = self.secret_name(content);
            match self.secrets.get(&name).await? {
                Some(secret) if secret.cluster() == Some(cluster) => found.push((content, secret)),
                Some(_) => bail!(
                    "the Secret {name} belongs to another cluster than {cluster}, so no Secret is changed; if that cluster is gone, delete its Secrets"
                ),
                None => missing.push(content),
            }
        }
        for (content, mut secret) in found {
            let old = secret.file(content.file()).unwrap_or_default();
            let new = content.with_managers(&old, managers);
            let new = new.with_context(|| {
                format!(
                    "the Secret {} is damaged; delete it",
                    self.secret_name(content)
                )
            })?;
            if new != old {
                secret.set_file(content.file(), &new);
                self.secrets.replace(&secret).await?;
            }
        }
        Ok(missing)
    }

    /// Replaces the invitation in a Secret if the managers do not list it any more.
    async fn renew_invitation(
        &self,
        content: Content,
        cluster: &str,
        managers: &MgmtdClient,
    ) -> anyhow::Result<()> {
        // The Secret is read before the list, which therefore has what another pod has just put
        // there.
        let secret = self.secrets.get(&self.secret_name(content)).await?;
        let Some(secret) = secret.filter(|it| it.cluster() == Some(cluster)) else {
            return Ok(());
        };
        let request = WatchPrincipalsRequest {
            known: RoutingVersion(0),
            wait_ms: 0,
        };
        let list = managers.call::<WatchPrincipals>(&request, self.env.now() + ANSWER_LIMIT);
        let listed = list.await?.context("the cluster has no keys")?.principals;
        let text = secret.file(content.file()).unwrap_or_default();
        if key_of_invitation(&text).is_some_and(|key| listed.contains_key(&key)) {
            return Ok(());
        }
        self.fill_secret(content, cluster, Some(secret)).await
    }

    /// Makes a key or an invitation, and puts it into the `old` Secret or a new one.
    async fn fill_secret(
        &self,
        content: Content,
        cluster: &str,
        old: Option<Secret>,
    ) -> anyhow::Result<()> {
        let secret = self.secret_name(content);
        // A name of its own, because pods may still use the key of a Secret that was deleted.
        let name = format!(
            "kubernetes-{}-{:06x}",
            content.word(),
            self.env.random_below(1 << 24)
        );
        let text = match content {
            Content::Invitation(role) => {
                let invited = self
                    .admin(&["access", "invite", role, "--many", "--name", &name])
                    .await?;
                invited["token"]
                    .as_str()
                    .context("the invitation has no token")?
                    .to_owned()
            }
            Content::DriverKey => {
                self.create_key(&name, &["--tree", &self.args.tree, "--keep-root"])
                    .await?
            }
            Content::BackupKey => self.create_key(&name, &["--role", "admin"]).await?,
        };
        let exists = old.is_some();
        let mut new = old.unwrap_or_else(|| Secret::new(&secret, cluster));
        new.set_file(content.file(), &text);
        let stored = if exists {
            self.secrets.replace(&new).await
        } else {
            self.secrets.create(&new).await
        };
        // After any other failure, the Secret may have the new content.
        if stored
            .as_ref()
            .is_err_and(|error| error.is::<secrets::Refused>())
        {
            self.admin(&["access", "remove", &name]).await?;
        }
        stored?;
        tracing::info!(secret, key = name, "stored");
        Ok(())
    }

    /// Returns the cluster file.
    async fn create_key(&self, name: &str, options: &[&str]) -> anyhow::Result<String> {
        let file = self.args.data.join("setup.toml");
        // If it exists, a process has ended before it could use it.
        let _removed = fs::remove_file(&file).is_ok();
        self.admin(&[&["access", "create", name, text_of(&file)?], options].concat())
            .await?;
        let text = fs::read_to_string(&file)?;
        fs::remove_file(&file)?;
        Ok(text)
    }

    async fn create_chains(
        &self,
        settings: &Settings,
        managers: &MgmtdClient,
    ) -> anyhow::Result<()> {
        let (deadline, empty) = (self.env.now() + ANSWER_LIMIT, RoutingInfo::default());
        let request = WatchRoutingRequest {
            known: empty.version,
            wait_ms: 0,
            cluster: None,
        };
        let map = managers
            .call::<WatchRouting>(&request, deadline)
            .await?
            .onto(&empty);
        if !map
            .context("the managers have sent no map")?
            .chains
            .is_empty()
        {
            return Ok(());
        }
        let disks = managers.call::<GetSpace>(&(), deadline).await?.disks;
        let joined = BTreeSet::from_iter(
            disks
                .iter()
                .filter(|disk| disk.failure.is_none())
                .map(|disk| disk.node),
        )
        .len();
        let wanted = settings.storage_nodes;
        ensure!(
            joined >= wanted,
            "{joined} of {wanted} storage nodes have joined"
        );
        self.admin(&[
            "chain",
            "create",
            "--replicas",
            &settings.replicas.to_string(),
        ])
        .await?;
        tracing::info!("created the chains");
        Ok(())
    }

    /// Runs `penstock admin`, which lies beside this program. Returns its answer.
    async fn admin(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let program = std::env::current_exe()?.with_file_name("penstock");
        let mut command = Command::new(&program);
        command.arg("admin").args(arguments).arg("--json");
        command
            .env("PENSTOCK_CLUSTER", self.args.data.join(ADMIN_FILE))
            .kill_on_drop(true);
        let output = command
            .output()
            .await
            .with_context(|| format!("cannot start {}", program.display()))?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        serde_json::from_slice(&output.stdout).context("`penstock admin` has not printed JSON")
    }
}
