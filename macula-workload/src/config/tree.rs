//! Checks of supervision settings against the tree.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_core::path::{Path, PathInternals as _};
use macula_core::supervision::policy::IllegalPolicy;
use macula_core::supervision::{
    AutoShutdown, Backoff, ChildPolicy, ChildSpec, ChildSpecInternals as _, Override, Overrides,
    Restart, SupervisorFlags,
};
use macula_workload_operations::setting::section_path;

use super::error::{Diagnostic, Error, NoChildrenReason, Problem, SourceLocation};
use super::sections::Config;
use super::sources::Sources;
use super::suggest::nearest;
use super::supervision::{Section, child_keys, supervisor_keys};
use super::table::join;

/// Id of the supervisor that has the children of the program.
const WORKLOAD: &str = "workload";

/// All declared children of a tree, by path.
type DeclaredChildren<'a> = BTreeMap<Path, DeclaredChild<'a>>;

/// Declared child of a tree.
struct DeclaredChild<'a> {
    spec: &'a ChildSpec,
    parent: Option<Path>,
}

impl Config {
    /// Returns the configured overrides for the paths of this tree, and for children that the
    /// program starts at run time.
    ///
    /// # Errors
    ///
    /// [`Error`] if a path is not in the tree, or if a key has no meaning for the child there. Also
    /// if an override conflicts with the policy in the code.
    #[doc(hidden)]
    pub fn overrides(&self, root: &ChildSpec) -> Result<Overrides, Error> {
        overrides(&self.supervision, &self.sources, root, None)
    }

    /// Takes the sections that a reload applies from another configuration.
    pub(crate) fn keep_reloaded_sections(&mut self, other: &Self) {
        self.tls.clone_from(&other.tls);
        self.access.clone_from(&other.access);
        self.supervision.clone_from(&other.supervision);
    }

    /// Returns [`overrides`](Self::overrides), and accepts paths that only other nodes have. The
    /// list has the paths whose children start at run time, if at all.
    ///
    /// The tree of the other nodes is built only if the configuration has overrides.
    pub(crate) fn overrides_here<E>(
        &self,
        root: &ChildSpec,
        elsewhere: impl FnOnce() -> Result<ChildSpec, E>,
    ) -> Result<Result<(Overrides, Vec<Path>), Error>, E> {
        if self.supervision.is_empty() {
            return Ok(Ok((Overrides::default(), Vec::new())));
        }

        let elsewhere = elsewhere()?;
        let overrides = overrides(&self.supervision, &self.sources, root, Some(&elsewhere));
        let declared = declared(root);
        let paths = self.supervision.keys().filter(|path| starts_at_run_time(path, &declared));
        Ok(overrides.map(|overrides| (overrides, paths.cloned().collect())))
    }
}

/// Returns the overrides for the tree `root`. Settings for paths that only the tree `elsewhere` has
/// are legal, and have no effect here.
fn overrides(
    sections: &BTreeMap<Path, Section>,
    sources: &Sources,
    root: &ChildSpec,
    elsewhere: Option<&ChildSpec>,
) -> Result<Overrides, Error> {
    let mut declared = declared(root);
    for (path, child) in elsewhere.into_iter().flat_map(self::declared) {
        declared.entry(path).or_insert(child);
    }

    let mut overrides = Overrides::default();
    let mut faults = Error::none();
    for (path, section) in sections {
        if let Some(child) = declared.get(path) {
            faults.push_all(misplaced(path, sources, child));
            if let Some(fault) = misplaced_mailbox(path, sources, child) {
                faults.push(fault);
            }
        } else if !starts_at_run_time(path, &declared) && !fits_declared_workload(path, &declared) {
            let location = sources.innermost(&section_path(path));
            faults.push(Diagnostic { place: location, problem: unknown_path(path, &declared) });
        }
        overrides.set(path.clone(), section.to_override());
        overrides.set_backoff(path.clone(), section.to_backoff_override());
        overrides.set_mailbox(path.clone(), section.to_mailbox_override());
    }

    faults.sort();
    // Settings that are invalid alone would only cause more errors below.
    faults.or(())?;

    let mut faults = Error::none();
    for (path, child) in &declared {
        faults.push_all(illegal(path, child, sources, &overrides, &declared));
    }
    for path in sections.keys().filter(|path| starts_at_run_time(path, &declared)) {
        faults.push_all(illegal_at_run_time(path, sources, &overrides, &declared));
    }

    faults.sort();
    faults.or(overrides)
}

fn declared(root: &ChildSpec) -> DeclaredChildren<'_> {
    let mut declared = DeclaredChildren::new();
    let mut pending = vec![(Path::root(), DeclaredChild { spec: root, parent: None })];
    while let Some((path, child)) = pending.pop() {
        for spec in child.spec.children() {
            if let Some(id) = spec.id() {
                pending.push((path.join(id), DeclaredChild { spec, parent: Some(path.clone()) }));
            }
        }
        declared.insert(path, child);
    }
    declared
}

/// Returns the longest part of a path that is declared.
fn nearest_declared<'a, 'b>(
    path: &Path,
    declared: &'a DeclaredChildren<'b>,
) -> Option<(&'a Path, &'a DeclaredChild<'b>)> {
    let above = declared.iter().filter(|(above, _)| above.contains(path));
    above.max_by_key(|(above, _)| above.as_str().len())
}

fn is_in_workload(path: &Path) -> bool {
    path.as_str().split('/').next() == Some(WORKLOAD)
}

/// Returns `true` if the path is not declared, and the program can start a child there.
fn starts_at_run_time(path: &Path, declared: &DeclaredChildren<'_>) -> bool {
    nearest_declared(path, declared).is_some_and(|(above, child)| {
        above != path
            && is_in_workload(above)
            && child.spec.supervisor().is_some_and(|(_, is_dynamic)| is_dynamic)
    })
}

/// Returns `true` if the path is a pattern below the workload that fits a declared child.
fn fits_declared_workload(pattern: &Path, declared: &DeclaredChildren<'_>) -> bool {
    is_in_workload(pattern) && declared.keys().any(|path| pattern.matches(path))
}

/// Returns the errors for keys that have no meaning for the child at the path.
fn misplaced(path: &Path, sources: &Sources, child: &DeclaredChild<'_>) -> Vec<Diagnostic> {
    let of_supervisors = supervisor_keys().names();
    let mut of_children = child_keys().names();
    of_children.retain(|key| *key != "mailbox" || is_in_workload(path));
    let is_worker = child.spec.supervisor().is_none();
    let is_root = child.parent.is_none();
    let (invalid, valid) = match (is_worker, is_root) {
        (true, _) => {
            // A node does not work without its own workers, so none of them is given up.
            let has_limit = child.spec.has_intensity()
                || sources.get(&join(&section_path(path), "intensity")).is_some();
            let is_shared = |key: &&str| {
                is_in_workload(path) && (*key == "intensity" || *key == "period" && has_limit)
            };
            let (shared, invalid): (Vec<_>, _) = of_supervisors.into_iter().partition(is_shared);
            (invalid, [of_children, shared].concat())
        }
        (false, true) => (of_children, of_supervisors),
        (false, false) => return Vec::new(),
    };

    let misplaced = invalid.into_iter().filter_map(|key| {
        let location = sources.get(&join(&section_path(path), key))?.clone();
        let legal = valid.iter().map(|&key| key.to_owned()).collect();
        let problem = if is_worker {
            Problem::WorkerFlag { key, path: path.clone(), legal }
        } else {
            Problem::RootPolicy { key, legal }
        };
        Some(Diagnostic { place: location, problem })
    });
    misplaced.collect()
}

/// Returns the error for a mailbox in the section of a supervisor, or of one of the node's own workers.
fn misplaced_mailbox(
    path: &Path,
    sources: &Sources,
    child: &DeclaredChild<'_>,
) -> Option<Diagnostic> {
    let location = sources.get(&join(&section_path(path), "mailbox"))?.clone();
    let found = match child.spec.supervisor() {
        Some(_) => format!("the supervisor `{path}`"),
        None if is_in_workload(path) => return None,
        None => format!("the node's own worker `{path}`"),
    };

    let expected =
        "in the section of an actor of the program, such as \"workload/lobby\" or \"workload/*\"";
    let problem = Problem::WrongType { key: "mailbox".to_owned(), expected, found };
    Some(Diagnostic { place: location, problem })
}

/// Returns the error for a path that does not exist.
fn unknown_path(path: &Path, declared: &DeclaredChildren<'_>) -> Problem {
    let names = || declared.keys().map(Path::as_str);
    let ending = |name: &&str| name.rsplit('/').next() == Some(path.as_str());
    let near = nearest(path.as_str(), names()).or_else(|| names().find(ending));
    let near = near.filter(|near| !near.is_empty());

    let path = path.clone();
    let deepest = nearest_declared(&path, declared);
    let above = deepest.map(|(above, _)| above.clone()).unwrap_or_default();
    let near = near.filter(|near| *near != above.as_str()).map(str::to_owned);
    let reason = match deepest.map(|(_, child)| child.spec.supervisor()) {
        Some(None) => NoChildrenReason::Worker,
        Some(Some((_, true))) => NoChildrenReason::Dynamic,
        Some(Some((_, false))) | None => NoChildrenReason::Empty,
    };

    let below = declared.iter().filter(|(_, child)| child.parent.as_ref() == Some(&above));
    let legal: Vec<String> = below.map(|(below, _)| below.to_string()).collect();
    if legal.is_empty() {
        Problem::NoChildren { path, above, why: reason, near }
    } else {
        Problem::NoSuchPath { path, above, legal, near }
    }
}

/// Returns the conflicts at a path that the configuration causes or contributes to.
fn illegal(
    path: &Path,
    child: &DeclaredChild<'_>,
    sources: &Sources,
    overrides: &Overrides,
    declared: &DeclaredChildren<'_>,
) -> Vec<Diagnostic> {
    let policy = overrides.get(path);
    let parent = child.parent.as_ref();
    // A worker has an intensity and a period too.
    let (flags, dynamic) = child.spec.supervisor().unwrap_or_default();
    let of_supervisor = policy.apply_flags(flags).check(dynamic).err();

    let of_child = parent.and_then(|parent| {
        let auto_shutdown = auto_shutdown(parent, &overrides.get(parent), declared);
        overrides.apply(path, *child.spec.policy()).check(auto_shutdown).err()
    });

    let conflicts = of_supervisor.into_iter().chain(of_child);
    conflicts.filter_map(|source| diagnostic(source, path, parent, sources)).collect()
}

/// Returns the conflicts within the configuration of a child that starts at run time. Conflicts with
/// the policy in the code are errors of its start.
fn illegal_at_run_time(
    path: &Path,
    sources: &Sources,
    overrides: &Overrides,
    declared: &DeclaredChildren<'_>,
) -> Vec<Diagnostic> {
    let policy = overrides.get(path);
    let of_supervisor = policy.apply_flags(SupervisorFlags::default()).check(false).err();

    // The most permissive policies that the code can have.
    let code = ChildPolicy {
        restart: Restart::Temporary,
        backoff: Backoff { max: Duration::MAX, ..Backoff::NONE },
        ..ChildPolicy::worker()
    };
    let parent = path.as_str().rsplit_once('/').map_or("", |(parent, _)| parent);
    let is_declared = declared.keys().any(|path| path.as_str() == parent);
    let auto_shutdown =
        if is_declared { AutoShutdown::Never } else { AutoShutdown::AnySignificant };
    let of_child = overrides.apply(path, code).check(auto_shutdown).err();

    let conflicts = of_supervisor.into_iter().chain(of_child);
    conflicts.filter_map(|source| diagnostic(source, path, None, sources)).collect()
}

/// Returns the error for a conflict that the configuration causes.
fn diagnostic(
    source: IllegalPolicy,
    path: &Path,
    parent: Option<&Path>,
    sources: &Sources,
) -> Option<Diagnostic> {
    let location = cause(&source, path, parent, sources)?.clone();
    Some(Diagnostic { place: location, problem: Problem::Illegal { path: path.clone(), source } })
}

fn auto_shutdown(path: &Path, policy: &Override, declared: &DeclaredChildren<'_>) -> AutoShutdown {
    let flags = declared.get(path).and_then(|child| child.spec.supervisor());
    flags.map(|(flags, _)| policy.apply_flags(flags).auto_shutdown).unwrap_or_default()
}

/// Returns the source location of the key that causes a conflict. Returns `None` if the cause is in
/// the code, which is reported when the tree starts.
fn cause<'a>(
    illegal: &IllegalPolicy,
    path: &Path,
    parent: Option<&Path>,
    sources: &'a Sources,
) -> Option<&'a SourceLocation> {
    let keys: &[&str] = match illegal {
        IllegalPolicy::SignificantPermanent => &["significant", "restart"],
        IllegalPolicy::SignificantWithoutAutoShutdown => &["significant"],
        IllegalPolicy::AutoShutdownDynamic => &["auto_shutdown"],
        IllegalPolicy::StrategyDynamic => &["strategy"],
        IllegalPolicy::PeriodTooShort => &["period"],
        IllegalPolicy::LivenessTooShort => &["liveness"],
        IllegalPolicy::Jitter(_) => &["backoff.jitter"],
        IllegalPolicy::BackoffShrinks { .. } => &["backoff.initial", "backoff.max"],
    };

    let location = |path: &Path, key: &str| sources.get(&join(&section_path(path), key));
    let own = keys.iter().find_map(|key| location(path, key));
    if own.is_none() && matches!(illegal, IllegalPolicy::SignificantWithoutAutoShutdown) {
        return location(parent?, "auto_shutdown");
    }
    own
}
