//! The order of two versions of the program. That of B has a further field and a further variant.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// An order, as one version of the program knows it.
pub(super) trait Version: Serialize + DeserializeOwned + Send + Sync + 'static {
    const NAME: &str;

    /// Creates an order, with the variant of version B if that is wanted and known.
    fn new(id: u64, wants_new_variant: bool) -> Self;

    fn id(&self) -> u64;

    fn has_new_variant(&self) -> bool;
}

#[derive(Serialize, Deserialize)]
pub(super) struct A {
    id: u64,
    shipping: ShippingOfA,
}

#[derive(Serialize, Deserialize)]
enum ShippingOfA {
    Standard,
}

impl Version for A {
    const NAME: &str = "A";

    fn new(id: u64, _wants_new_variant: bool) -> Self {
        Self { id, shipping: ShippingOfA::Standard }
    }

    fn id(&self) -> u64 {
        self.id
    }

    fn has_new_variant(&self) -> bool {
        false
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct B {
    id: u64,
    shipping: ShippingOfB,
    #[serde(default)]
    note: String,
}

#[derive(Serialize, Deserialize)]
enum ShippingOfB {
    Standard,
    Express { hours: u8 },
}

impl Version for B {
    const NAME: &str = "B";

    fn new(id: u64, wants_new_variant: bool) -> Self {
        let shipping = if wants_new_variant {
            ShippingOfB::Express { hours: 2 }
        } else {
            ShippingOfB::Standard
        };
        Self { id, shipping, note: "fragile".to_owned() }
    }

    fn id(&self) -> u64 {
        self.id
    }

    fn has_new_variant(&self) -> bool {
        matches!(self.shipping, ShippingOfB::Express { .. })
    }
}
