//! Settings of a role that exists only here.

use common::{config::Config, data_dir::DataDir, env::Env, logging::LogFormat, shutdown::Shutdown};
use documented::DocumentedFields;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::*;
use crate::{error::StartError, running::Running};

#[derive(Debug, Default, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
struct Example {
    /// Only in the file.
    data: PathBuf,
    /// Applies at once.
    percent: u32,
    /// Applies at a start.
    bytes: u32,
}

impl Config for Example {}

impl Role for Example {
    const NAME: &'static str = "example";
    const DESCRIPTION: &'static str = "the example";
    const FORMAT: u32 = 1;
    const LIVE_KEYS: &'static [&'static str] = &["percent"];
    const START_KEYS: &'static [&'static str] = &["bytes"];
    type Error = StartError;

    fn logging(&self) -> (&str, LogFormat) {
        ("info", LogFormat::Text)
    }

    fn data(&self) -> &Path {
        &self.data
    }

    fn has_key_or_is_open(&self) -> bool {
        true
    }

    fn check_values(&self) -> Result<(), StartError> {
        let reason = "too many percent".to_owned();
        (self.percent <= 100)
            .then_some(())
            .ok_or(StartError::Config { reason })
    }

    fn serve(self, _: Env, _: Shutdown) -> BoxFuture<'static, Result<Running, StartError>> {
        Box::pin(std::future::pending())
    }
}

fn deliver(settings: &mut Settings<Example>, values: &[(&str, &str)]) -> Vec<Effect> {
    let owned = values
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    settings.delivered = owned.collect();
    settings.merge();
    settings
        .states
        .iter()
        .map(|state| state.effect.clone())
        .collect()
}

/// Checks protocol OP29.
#[test]
fn values_apply_at_once_or_after_a_restart_and_the_file_takes_precedence() {
    let dir = tempfile::tempdir().unwrap();
    let (file, data) = (dir.path().join("config.toml"), dir.path().join("data"));
    let text = format!("data = {data:?}\n");
    std::fs::write(&file, &text).unwrap();
    let (_, mut settings) = Settings::<Example>::load(Some(&file)).unwrap();
    let both = [("bytes", "7"), ("percent", "30")];
    assert_eq!(
        deliver(&mut settings, &both),
        [Effect::AfterRestart, Effect::Applied]
    );
    assert!(keep(&data, &settings.accepted).is_err());
    let _held = DataDir::open(&data, "example", 1).unwrap();
    keep(&data, &settings.accepted).unwrap();

    let (config, mut settings) = Settings::<Example>::load(Some(&file)).unwrap();
    assert_eq!((config.bytes, config.percent), (7, 30));
    assert_eq!(
        deliver(&mut settings, &both),
        [Effect::Applied, Effect::Applied]
    );
    assert!(settings.take_text(format!("{text}percent = 500")).is_err());
    settings.take_text(format!("{text}percent = 5")).unwrap();
    assert_eq!(
        deliver(&mut settings, &both[1..]),
        [Effect::Overridden, Effect::AfterRestart]
    );
    assert_eq!(settings.merged["percent"].as_integer(), Some(5));
}

/// Checks protocol OP29.
#[test]
fn a_refused_value_leaves_the_previous_one() {
    let (_, mut settings) = Settings::<Example>::load(None).unwrap();
    deliver(&mut settings, &[("percent", "30")]);
    for (name, value, reason) in [
        ("percent", "101", "too many percent"),
        ("percent", "\"many\"", "invalid type"),
        ("percent", "1\ndata = 2", "not a value"),
        ("data", "\"/etc\"", "only be set in the file"),
        ("precent", "1", "did you mean `percent`"),
    ] {
        let effects = deliver(&mut settings, &[("percent", "30"), (name, value)]);
        let is_named =
            |effect: &Effect| matches!(effect, Effect::Refused(why) if why.contains(reason));
        assert!(effects.iter().any(is_named), "{effects:?}");
        assert_eq!(settings.merged.to_string(), "percent = 30\n");
    }
}
