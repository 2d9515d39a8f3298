//! The option `--force` of commands that a node checks against the state that they lead to.

/// Option of the commands that may cost the quorum.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct ForceArgs {
    /// Continue even if the key-value store loses its quorum, or a drained node gets a vote or the leadership.
    #[arg(long)]
    pub(super) force: bool,
}
