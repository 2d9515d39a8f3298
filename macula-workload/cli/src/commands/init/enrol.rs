//! `macula init --enrol`: the folder of a node, by the token of an invitation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use macula_core::escape;
use macula_core::identity::NodeSubject;
use macula_core::network::{OPERATOR, VOTER};
use macula_workload::ErrorCode;
use macula_workload::enrolment::Applicant;
use macula_workload::identity::{self, Enrolled, EnrolmentToken, NODE_KEY};

use super::{CreatedNode, InitArgs, JOINING_VOTER, free_address, print_start_advice};
use crate::commands::realm::{self, CONFIGURATION};
use crate::commands::{CommandFailure, argument, print_stderr, runtime};

/// Time for which the command repeats a request that no issuer answers.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of standard input, in bytes.
const INPUT_LEN_MAX: usize = 16 * 1024;

/// Difference between the clocks of this machine and of the issuer from which the command warns.
const SKEW_MAX: Duration = Duration::from_secs(300);

pub(super) fn run(args: &InitArgs, token: &str) -> Result<(), CommandFailure> {
    let token = match token {
        "-" => argument::stdin_text(INPUT_LEN_MAX)?.parse(),
        token => token.parse(),
    };
    let token: EnrolmentToken = token.map_err(|error| CommandFailure::Usage(anyhow!("{error}")))?;
    let folder = &args.directory;
    check_not_another_node(folder, &token)?;

    let key = folder.join(NODE_KEY);
    let mut new_paths: Vec<PathBuf> = vec![key.clone(), folder.clone()];
    new_paths.retain(|path| path.symlink_metadata().is_err());
    let applicant = Applicant::new(folder.clone(), token).context("nothing changed")?;

    let enrolled = match runtime()?.block_on(applicant.enrol(TIMEOUT)) {
        Ok(enrolled) => enrolled,
        Err(error) => return Err(failure(error, &new_paths).into()),
    };

    let listen =
        args.listen.unwrap_or_else(|| free_address(applicant.node(), Some(applicant.listen_ip())));
    let mut initial = applicant.initial_config(listen);
    if args.voter {
        initial.tables.push_str(JOINING_VOTER);
    }
    let saved = applicant.save(&enrolled, &folder.join(CONFIGURATION), &initial);
    let mut files =
        saved.context("the node has enrolled: repeat the command to save its certificate")?;
    files.extend(new_paths.into_iter().filter(|path| *path == key));

    let realm = enrolled.authorities.first().and_then(|authority| authority.parse().ok());
    let realm = realm.map(|fields| fields.common_name).unwrap_or_default();
    CreatedNode { node: applicant.node(), name: &initial.name, realm: &realm, files }
        .print(args)?;
    print_warnings(args, &enrolled);
    print_start_advice(folder);
    Ok(())
}

/// Fails if the folder has a valid certificate with another name. The same node may ask again.
fn check_not_another_node(folder: &Path, token: &EnrolmentToken) -> anyhow::Result<()> {
    let Ok((certificate, fields)) = realm::certificate(folder) else { return Ok(()) };
    let is_same = certificate.node_name() == Some(token.node_name(fields.node_id));
    anyhow::ensure!(
        is_same || fields.validity.not_after < realm::now(),
        "nothing changed: {} has the valid certificate of a node with another name: choose another folder",
        folder.display()
    );
    Ok(())
}

/// Returns the error of the command. After a refusal, the key that this command has created is removed.
fn failure(error: identity::Error, new_paths: &[PathBuf]) -> anyhow::Error {
    let is_refused = matches!(
        error.code(),
        ErrorCode::Unauthenticated | ErrorCode::Forbidden | ErrorCode::Conflict
    );
    if !is_refused {
        let advice = "the node has no certificate yet: repeat the command, which keeps the key and so uses the token once";
        return anyhow::Error::from(error).context(advice);
    }

    for path in new_paths {
        drop(std::fs::remove_file(path).or_else(|_folder| std::fs::remove_dir(path)));
    }
    anyhow::Error::from(error).context("nothing changed")
}

fn print_warnings(args: &InitArgs, enrolled: &Enrolled) {
    let now = realm::now();
    if now.abs_diff(enrolled.issuer_clock) > SKEW_MAX {
        let own = realm::date(now);
        let issuer = realm::date(enrolled.issuer_clock);
        print_stderr(&format!(
            "the clock of this machine is at {own}, and that of the issuer at {issuer}: set the one that is wrong"
        ));
    }

    let subject = enrolled.chain.first().and_then(|leaf| NodeSubject::of(leaf).ok());
    let roles = subject.map(|subject| subject.roles).unwrap_or_default();
    if args.voter && !roles.iter().any(|role| [VOTER, OPERATOR].contains(&role.as_str())) {
        let configuration = args.directory.join(CONFIGURATION);
        print_stderr(&escape::line(&format!(
            "the token lacks the role `{VOTER}`, so the node cannot add itself as a voter: run `macula raft add-voter NODE` on an operator's node, or remove [consensus] from {}",
            configuration.display()
        )));
    }
}
