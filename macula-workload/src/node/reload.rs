//! Reload of certificates, access rules and restart policies: on request, and when a certificate file has changed.

use std::fmt::{Debug, Display};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::Certificate;
use macula_core::os::FileVersion;
use macula_core::supervision::{ChildSpec, Observer, ObserverInternals as _};
use macula_core::threads::spawn_blocking;
use macula_infra::mesh::Mesh;
use macula_infra::transport::tls::Credentials;
use macula_workload_operations::admin::NodeSettingsMap;
use macula_workload_operations::admin::http::EndpointCertificate;
use macula_workload_operations::health::{self, FindingKind, NodeFinding, ReportedFindings};
use parking_lot::Mutex;

use super::error::Error;
use super::quarantine::{self, Quarantine};
use super::signals::Hangups;
use crate::config::{self, Config, Tls};
use crate::identity::ISSUER_CERTIFICATE;

/// Interval at which the files are compared with those in use.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Name of a failed reload among the reported findings.
const RELOAD: &str = "reload";

/// Subject of a reload, in messages.
const RELOADED: &str = "identity and access rules";

/// Subject of the second step of a reload, which leaves the first step in effect if it fails.
const POLICIES: &str = "restart policies";

/// Function that reads the configuration again.
#[derive(derive_more::Debug)]
#[debug("ConfigReader {{ .. }}")]
pub(super) struct ConfigReader(
    pub(super) Box<dyn Fn() -> Result<Config, config::Error> + Send + Sync>,
);

/// Versions of some files, each `None` if the file is missing.
type FileVersions = Vec<Option<FileVersion>>;

/// Files that are loaded together.
#[derive(Debug)]
struct WatchedFiles {
    /// Name in the log, and among the reported findings.
    name: &'static str,
    paths: Vec<PathBuf>,
    /// Versions that are in use.
    loaded: FileVersions,
    /// Versions at the latest comparison.
    seen: FileVersions,
    /// Error of the latest attempt to load the files.
    error: Option<String>,
}

impl WatchedFiles {
    fn new(name: &'static str, paths: Vec<PathBuf>) -> Self {
        // The version is that of a link's target: Kubernetes renews a Secret by replacing a link.
        let version = |path: &PathBuf| FileVersion::of(path).ok();
        let loaded: FileVersions = paths.iter().map(version).collect();
        Self { name, paths, seen: loaded.clone(), loaded, error: None }
    }

    /// Loads the files if they have changed, and then stayed the same for two comparisons. A file that is still being
    /// written may be valid, and lack an authority.
    fn load_if_changed<E: Display>(&mut self, load: impl FnOnce() -> Result<(), E>) {
        let current = Self::new(self.name, self.paths.clone()).loaded;
        let is_stable = current == self.seen;
        self.seen = current;

        if self.seen == self.loaded {
            self.error = None;
        } else if is_stable {
            self.load(load);
        }
    }

    /// Loads the files, and logs the result. The same error is logged once.
    fn load<E: Display>(&mut self, load: impl FnOnce() -> Result<(), E>) {
        let name = self.name;
        // The versions are read before the files, so that a change during the load is found later.
        let current = Self::new(name, self.paths.clone());
        match load().map_err(|error| error.to_string()) {
            Ok(()) => {
                tracing::info!("loaded the files of {name}");
                *self = current;
            }
            Err(error) if self.error.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::error!(%error, "cannot load the files of {name}; the previous ones stay in use");
                self.error = Some(error);
            }
        }
    }

    fn report(&self, reported: &ReportedFindings) {
        reported.set(self.name, self.error.as_ref().map(|error| failure(self.name, error)));
    }
}

fn has_renewable_certificate(credentials: &Credentials) -> bool {
    let chain = credentials.own_chain().unwrap_or_default();
    let leaf = chain.first().and_then(|der| Certificate::from_der(der.as_slice()).ok());
    leaf.is_some_and(|leaf| leaf.renewal_time().is_some())
}

fn failure(what: &str, error: &impl Display) -> NodeFinding {
    health::new_finding(FindingKind::ReloadFailed, format!("cannot reload {what}: {error}"))
}

/// Certificate files of a node, with the versions that are in use.
#[derive(Debug)]
pub(super) struct CertificateFiles {
    /// Current settings of the identity. `None` if the program has supplied the credentials.
    tls: Option<Tls>,
    identity: WatchedFiles,
    /// Content of the file of the node's certificate at its last load.
    certificate: Option<String>,
    issuer: WatchedFiles,
    endpoint: WatchedFiles,
    /// Present from a start with damaged files until the identity is loaded.
    pub(super) quarantine: Option<Quarantine>,
}

impl CertificateFiles {
    /// Notes the versions of the files. Call this before they are read, so that no change is missed.
    pub(super) fn new(config: &Config, has_own_credentials: bool) -> Self {
        let tls = (!has_own_credentials).then(|| config.tls.clone());
        let endpoint = config.admin.certificate.iter().chain(&config.admin.key).cloned().collect();
        Self {
            identity: identity_files(tls.as_ref()),
            certificate: tls.as_ref().and_then(Tls::certificate_text),
            issuer: issuer_file(tls.as_ref()),
            endpoint: WatchedFiles::new("the admin endpoint's certificate", endpoint),
            tls,
            quarantine: None,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.identity.paths.is_empty() && self.endpoint.paths.is_empty()
    }
}

fn identity_files(tls: Option<&Tls>) -> WatchedFiles {
    WatchedFiles::new("the node's identity", tls.map(Tls::files).unwrap_or_default())
}

/// Returns the file that makes a node an issuer, as one that is not loaded yet.
///
/// The file is loaded apart from the identity, so that a node with a damaged one still runs and takes new certificates.
fn issuer_file(tls: Option<&Tls>) -> WatchedFiles {
    let paths = tls.and_then(Tls::issuer_file).into_iter().collect();
    let mut file = WatchedFiles::new("the issuer's certificate", paths);
    file.loaded.fill(None);
    file
}

/// Supervision tree whose policies a reload replaces.
#[derive(Debug)]
pub(super) struct ReloadedTree {
    pub(super) declared: ChildSpec,
    pub(super) of_any_node: fn() -> Result<ChildSpec, Error>,
    pub(super) running: Observer,
    pub(super) settings: NodeSettingsMap,
}

impl ReloadedTree {
    fn apply(&self, config: &Config) -> Result<(), Error> {
        let (overrides, awaited) = config.overrides_here(&self.declared, self.of_any_node)??;
        self.running.set_overrides(overrides).map_err(Error::Policies)?;

        for path in awaited.iter().filter(|path| !self.running.lists(path)) {
            tracing::warn!(
                %path,
                "a policy in [supervision] has no effect yet: no child has its path. `macula tree` shows the paths of all children"
            );
        }

        let is_policy = |key: &str| key.starts_with("supervision.");
        let mut settings = self.settings.lock();
        settings.retain(|key, _| !is_policy(key));
        settings.extend(config.settings().clone().into_iter().filter(|(key, _)| is_policy(key)));
        Ok(())
    }
}

/// Loader of all that a running node can replace. Its methods wait for the disk.
#[derive(Debug)]
pub(super) struct Reloader {
    pub(super) mesh: Mesh,
    /// Configuration with which the node has started.
    pub(super) started_with: Arc<Config>,
    pub(super) tree: ReloadedTree,
    pub(super) reader: Option<ConfigReader>,
    pub(super) endpoint: Option<EndpointCertificate>,
    pub(super) files: Mutex<CertificateFiles>,
    pub(super) reported: ReportedFindings,
}

impl Reloader {
    /// Loads all certificates, and the access rules and policies of `config` or else of the node's reader.
    pub(super) fn reload(&self, config: Option<Config>) -> Result<(), Error> {
        self.reload_in_steps(config).map_err(|(_subject, error)| error)
    }

    /// Reloads, and names the subject of an error.
    fn reload_in_steps(&self, config: Option<Config>) -> Result<(), (&'static str, Error)> {
        let mut files = self.files.lock();

        // A failure here must not delay a revocation, so the two are independent.
        if let Some(endpoint) = &self.endpoint {
            files.endpoint.load(|| endpoint.load());
        }

        let done = self.apply_all(&mut files, config);
        let finding = done.as_ref().err().map(|(subject, error)| failure(subject, error));
        self.reported.set(RELOAD, finding);
        self.report(&files);
        done
    }

    /// Applies identity and access rules, and then the policies. The first step stays in effect if the second one fails.
    fn apply_all(
        &self,
        files: &mut CertificateFiles,
        mut config: Option<Config>,
    ) -> Result<(), (&'static str, Error)> {
        if config.is_none()
            && let Some(ConfigReader(read)) = &self.reader
        {
            config = Some(read().map_err(|error| (RELOADED, error.into()))?);
        }

        self.apply_identity_and_access(files, config.as_ref())
            .map_err(|error| (RELOADED, error))?;
        if let Some(config) = &config {
            self.tree.apply(config).map_err(|error| (POLICIES, error))?;
        }
        Ok(())
    }

    fn apply_identity_and_access(
        &self,
        files: &mut CertificateFiles,
        config: Option<&Config>,
    ) -> Result<(), Error> {
        if let Some(current) = &mut files.tls {
            let tls = config.map_or(&*current, |config| &config.tls).clone();
            let loaded = identity_files(Some(&tls));
            self.load_identity(&tls, &mut files.certificate, &mut files.quarantine)?;
            if tls.directory != current.directory {
                // The next comparison loads the new folder's file, or finds that it has none.
                files.issuer.paths = tls.issuer_file().into_iter().collect();
            }
            *current = tls;
            files.identity = loaded;
        }

        let Some(mut config) = config.cloned() else { return Ok(()) };
        self.mesh.access().replace(std::mem::take(&mut config.access));

        // With the reloaded sections set back to those of the start, any difference is a change that needs a restart.
        config.keep_reloaded_sections(&self.started_with);
        let ignored = (!config.same_values(&self.started_with)).then(|| {
            let reason =
                "ignored configuration changes outside of [tls], [access] and [supervision]";
            tracing::warn!("{reason}: restart the node to apply them");
            health::new_finding(FindingKind::RestartRequired, reason)
        });
        self.reported.set("ignored changes", ignored);
        Ok(())
    }

    /// Loads the files of the identity. `loaded` has the certificate that the node has last read from them.
    fn load_identity(
        &self,
        tls: &Tls,
        loaded: &mut Option<String>,
        quarantine: &mut Option<Quarantine>,
    ) -> Result<(), crate::identity::Error> {
        // In a read-only folder, the file has an older certificate than the renewed one in use.
        let credentials = self.mesh.credentials();
        let in_file = tls.certificate_text();
        if in_file.is_some() && in_file == *loaded && has_renewable_certificate(credentials) {
            return tls.reload_trust(credentials);
        }

        quarantine::reload(quarantine, tls, &self.mesh)?;
        *loaded = in_file;
        Ok(())
    }

    /// Loads the certificate that makes this node an issuer, if it has one.
    pub(super) fn load_issuer(&self) {
        let mut files = self.files.lock();
        self.load_changed_issuer(&mut files);
        files.issuer.report(&self.reported);
    }

    fn load_changed_issuer(&self, files: &mut CertificateFiles) {
        // A node in quarantine does not trust the realm that has signed the file.
        let CertificateFiles { tls: Some(tls), issuer, quarantine: None, .. } = files else {
            return;
        };
        issuer.load_if_changed(|| {
            let certificate = tls.read_issuer().map_err(|error| error.to_string())?;
            let set = self.mesh.enrolment().set_issuer(certificate);
            set.map_err(|error| format!("{ISSUER_CERTIFICATE}: {error}"))
        });
    }

    fn load_changed_files(&self) {
        let mut files = self.files.lock();
        let CertificateFiles { tls, identity, certificate, endpoint, quarantine, .. } = &mut *files;
        if let Some(tls) = tls {
            identity.load_if_changed(|| self.load_identity(tls, certificate, quarantine));
        }
        if let Some(certificate) = &self.endpoint {
            endpoint.load_if_changed(|| certificate.load());
        }
        self.load_changed_issuer(&mut files);

        self.report(&files);
    }

    fn report(&self, files: &CertificateFiles) {
        files.identity.report(&self.reported);
        files.issuer.report(&self.reported);
        files.endpoint.report(&self.reported);
        quarantine::report(files.quarantine.as_ref(), &self.reported);

        let until = self.endpoint.as_ref().and_then(EndpointCertificate::valid_until);
        let now = self.mesh.credentials().now();
        let expiring = until.and_then(|until| health::endpoint_certificate(until, now));
        self.reported.set("admin certificate", expiring);
    }

    /// Loads changed certificate files, until the future is dropped.
    pub(super) async fn watch_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let reloader = Arc::clone(&self);
            drop(spawn_blocking(move || reloader.load_changed_files()).await);
        }
    }

    /// Reloads at each SIGHUP, until the future is dropped.
    pub(super) async fn follow_hangups(self: Arc<Self>, mut hangups: Hangups) {
        loop {
            hangups.next().await;
            let reloader = Arc::clone(&self);
            let (subject, error) =
                match spawn_blocking(move || reloader.reload_in_steps(None)).await {
                    Ok(Ok(())) => {
                        tracing::info!("reloaded {RELOADED}, and {POLICIES}");
                        continue;
                    }
                    Ok(Err((subject, error))) => (subject, error.to_string()),
                    Err(panic) => {
                        self.reported.set(RELOAD, Some(failure(RELOADED, &panic)));
                        (RELOADED, panic.to_string())
                    }
                };
            tracing::error!(%error, "failed to reload {subject}; the previous ones stay in use");
        }
    }
}
