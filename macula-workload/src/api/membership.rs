//! Members of the mesh: SWIM gossip with failure detection.
//!
//! ```no_run
//! # async fn example(node: macula_workload::Node) {
//! for member in node.mesh().membership().members() {
//!     println!("{} is {:?}", member.contact.node, member.status);
//! }
//! # }
//! ```

#[doc(no_inline)]
pub use macula_infra::membership::Config;
#[doc(inline)]
pub use macula_infra::membership::{DepartureKind, Event, Member, Membership};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_infra::membership::{RejectedMessages, config, proto, wire};

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_infra::membership::{DepartureKind as Parting, RejectedMessages as Refused};

#[doc(hidden)]
pub mod event {
    pub use macula_infra::membership::event::{DepartureKind as Parting, DepartureKind, Event};
}

/// Role and status of members.
pub mod update {
    #[doc(inline)]
    pub use macula_infra::membership::update::{MemberRole, MemberStatus};

    #[doc(hidden)]
    pub use macula_infra::membership::update::{
        Accusation as Claim, Accusation, AccusedStatus as Verdict, AccusedStatus,
        MemberRole as Role, MemberState as Belief, MemberState, MemberStatus as Status,
        NodeRecord as Presence, NodeRecord, RecordVersion as Stamp, RecordVersion,
        SignedNodeRecord as Seen, SignedNodeRecord, Update,
    };
}
