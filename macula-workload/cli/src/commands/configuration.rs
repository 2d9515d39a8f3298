//! `macula config`: the configuration of a running node, a check of a file, and the reference of all keys.

use std::path::PathBuf;

use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::{Config, config};
use serde_json::{Value, json};

use super::client::{TargetArgs, print_response, send};
use super::report::string;
use super::{CommandFailure, argument, home, load, print, print_json, run};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct ConfigArgs {
    #[command(subcommand)]
    command: Option<ConfigCommand>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
enum ConfigCommand {
    /// Show the keys that are set on a running node, each with the source of its value.
    ///
    /// `macula config` without a further command does the same.
    #[command(after_help = "Example:\n  macula config show --config mesh/one")]
    Show {
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Check a configuration and the identity that it names, without starting a node.
    ///
    /// The command exits with 2 and names each invalid key with its line if the configuration is invalid.
    #[command(
        after_help = "Examples:\n  macula config check mesh/one\n  macula config check macula.toml --set 'node.shutdown=\"10s\"'"
    )]
    Check(CheckArgs),
    /// Print every configuration key as TOML, with its default, description and range.
    #[command(after_help = "Examples:\n  macula config defaults --main\n  macula config defaults")]
    Defaults {
        /// Print only the main keys, without those for tuning.
        #[arg(long)]
        main: bool,
    },
    /// Print the JSON schema of configuration files, with which editors check and complete keys.
    #[command(after_help = "Example:\n  macula config schema")]
    Schema,
}

#[derive(Debug, clap::Args)]
struct CheckArgs {
    /// Configuration file, or the folder of a node [default: the configuration of the default node].
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Set one key, over file and environment.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &ConfigArgs) -> Result<(), CommandFailure> {
    match &args.command {
        None => show(&args.target),
        Some(ConfigCommand::Show { target }) => show(target),
        Some(ConfigCommand::Check(args)) => check(args),
        Some(ConfigCommand::Defaults { main: true }) => {
            Ok(print(config::main_reference().trim_end())?)
        }
        Some(ConfigCommand::Defaults { main: false }) => Ok(print(Config::reference().trim_end())?),
        Some(ConfigCommand::Schema) => Ok(print(&format!("{:#}", Config::schema()))?),
    }
}

/// Prints the keys that are set on a running node.
fn show(target: &TargetArgs) -> Result<(), CommandFailure> {
    let config = send(target, op::Config {})?;
    print_response(target, &config, settings_text)
}

/// Formats the response to [`op::Config`]: a line for each key, with its value and its source.
pub(super) fn settings_text(config: &Value) -> String {
    let settings = config.get("settings").and_then(Value::as_object).into_iter().flatten();
    let line = |(key, setting): (&String, &Value)| {
        let value = setting.get("value").unwrap_or(&Value::Null);
        format!("{key} = {value}  # {}", string(setting, "source"))
    };
    let lines: Vec<String> = settings.map(line).collect();
    if lines.is_empty() { "# all keys have their defaults".to_owned() } else { lines.join("\n") }
}

/// Prints whether a configuration is valid. Fails if it is not.
fn check(args: &CheckArgs) -> Result<(), CommandFailure> {
    if args.file.is_none() {
        argument::note_unread("the default node is checked. Name another configuration as FILE");
    }
    let file = home::configuration(args.file.as_deref())?;
    let checked = load(Some(&file), &args.sets).and_then(|config| {
        run::validate(&config)?;
        Ok(config)
    });
    let warnings = checked
        .as_ref()
        .map(|config| [config.warnings(), &config.access.warnings()].concat())
        .unwrap_or_default();

    if args.json {
        let errors = checked.as_ref().err().map(problems).unwrap_or_default();
        print_json(&json!({
            "file": file.to_string_lossy(), "valid": errors.is_empty(), "errors": errors, "warnings": warnings,
        }))?;
    } else if checked.is_ok() {
        print(&format!("{} is valid", escape::line(&file.to_string_lossy())))?;
        for warning in &warnings {
            print(&escape::line(&format!("  warning: {warning}")))?;
        }
    }
    checked.map(drop)
}

/// Returns the text of each problem of a configuration.
fn problems(failure: &CommandFailure) -> Vec<String> {
    let (CommandFailure::Runtime(error) | CommandFailure::Usage(error)) = failure;
    match error.downcast_ref::<config::Error>() {
        Some(errors) => errors.faults().iter().map(ToString::to_string).collect(),
        None => vec![super::error_text(error)],
    }
}
