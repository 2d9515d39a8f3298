//! Use of relays, and limits of a relay.

use macula_core::settings::{InvalidValue, Settings as _};

use super::server;

/// Policy for reservations at relays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientMode {
    /// Reservations if the node has no address, or finds that some peers cannot dial it.
    #[default]
    Auto,
    /// Reservations in any case, for a node that others cannot reach where it listens.
    Always,
    /// No reservations. The node reaches no other node through relays either.
    Never,
}

macula_core::settings! {
    /// Configuration of relaying.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config {
        /// Use of relays. "auto": the node keeps reservations at relays if it has neither listen nor
        /// advertised addresses, or finds that some peers cannot dial it. "always": the node keeps them in any
        /// case. "never": the node keeps none, and reaches no other node through relays.
        pub uses: ClientMode = ClientMode::Auto;
        /// Number of relays at which the node keeps a reservation.
        pub places: usize = 3, 2..=8;
        /// Limits of this node as a relay for others.
        pub gives: server::Config = server::Config::default();
        /// Bug to plant.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::ForwardingDefect> = None;
    }
}

impl Config {
    /// Checks the values, alone and together.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        self.gives.check()
    }

    /// Returns true if the node relays for others, or may use relays.
    pub fn is_on(&self) -> bool {
        self.gives.serve || self.uses != ClientMode::Never
    }

    /// Returns the number of relays at which the node should have a reservation.
    pub const fn reservations_wanted(&self, can_be_dialled: bool) -> usize {
        match self.uses {
            ClientMode::Always => self.places,
            ClientMode::Auto if !can_be_dialled => self.places,
            ClientMode::Auto | ClientMode::Never => 0,
        }
    }
}
