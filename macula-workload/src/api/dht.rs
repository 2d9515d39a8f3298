//! Distributed hash table: signed records and providers.
//!
//! A Kademlia table over all nodes of the mesh. Records are signed by their author, versioned, and expire. Use the
//! [key-value store](crate::kv) for data that needs agreement.
//!
//! ```
//! # use macula_workload::test::LocalMesh;
//! # LocalMesh::simulated(2).run(async |mesh| {
//! # let node = mesh.node(1);
//! let report = node.mesh().dht().entry("any", "report.pdf");
//! # mesh.until_ok(async || report.get().await).await?;
//! assert!(report.provide("pages 1 to 7").await?.is_reached());
//! assert_eq!(report.providers(10).await?.providers.len(), 1);
//! # Ok(())
//! # }).unwrap();
//! ```

#[doc(no_inline)]
pub use macula_infra::dht::MembersUnknown;
#[doc(hidden)]
pub use macula_infra::dht::proto::node::GetProvidersOk;
#[doc(inline)]
pub use macula_infra::dht::proto::node::{GetRecordOk, ProviderList, PutRecordOk, Quorum};
#[doc(inline)]
pub use macula_infra::dht::proto::records::RecordCondition;
#[doc(inline)]
pub use macula_infra::dht::{Dht, DhtEntry, Error};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_infra::dht::validation;

#[doc(hidden)]
pub mod key {
    #[doc(hidden)]
    pub use macula_infra::dht::key::KademliaId as Key;
    pub use macula_infra::dht::key::{BITS, Distance, KademliaId, RealmId};
}

#[doc(hidden)]
pub mod proto {
    #[cfg(feature = "test-util")]
    pub use macula_infra::dht::proto::bug;
    pub use macula_infra::dht::proto::{
        cache, density, limits, providers, published, requests, time,
    };

    #[doc(hidden)]
    pub mod diversity {
        #[doc(hidden)]
        pub use macula_infra::dht::proto::diversity::NetworkPrefix as Prefix;
        pub use macula_infra::dht::proto::diversity::{Limits, NetworkPrefix};
    }

    #[doc(hidden)]
    pub mod lookup {
        pub use macula_infra::dht::proto::lookup::{
            Config, DhtLookupOutcome, DhtStopReason, Input, Lookup, Output, PEERS_MAX,
        };
        #[doc(hidden)]
        pub use macula_infra::dht::proto::lookup::{
            DhtLookupOutcome as Outcome, DhtStopReason as End,
        };
    }

    #[doc(hidden)]
    pub mod node {
        #[cfg(feature = "test-util")]
        pub use macula_infra::dht::proto::node::DhtDefect;
        pub use macula_infra::dht::proto::node::{
            Command, CommandId, Config, DhtMode, DhtQueryError, DhtQueryResult, DhtStoreStatus,
            GetProvidersOk, GetRecordOk, Input, Kademlia, Output, ProviderList, PutRecordOk,
            Quorum, RecordRole, Stats,
        };
        #[doc(hidden)]
        pub use macula_infra::dht::proto::node::{
            DhtQueryError as Failure, DhtQueryResult as Answer, DhtStoreStatus as Told,
            GetProvidersOk as Providing, GetRecordOk as Got, PutRecordOk as Stored,
        };
    }

    #[doc(hidden)]
    pub mod peer {
        #[doc(hidden)]
        pub use macula_infra::dht::proto::peer::KeyedContact as Peer;
        pub use macula_infra::dht::proto::peer::KeyedContact;
    }

    #[doc(hidden)]
    pub mod records {
        #[doc(hidden)]
        pub use macula_infra::dht::proto::records::RecordCondition as Condition;
        pub use macula_infra::dht::proto::records::{
            Bound, Config, Output, PutOutcome, RecordCondition, Records,
        };
    }

    #[doc(hidden)]
    pub mod table {
        pub use macula_infra::dht::proto::table::{
            Config, KBuckets, OUTPUTS_MAX, Output, PeerInsertResult, RoutingSnapshot, SavedPeer,
            Stats,
        };
        #[doc(hidden)]
        pub use macula_infra::dht::proto::table::{
            RoutingSnapshot as Snapshot, SavedPeer as Saved,
        };
    }
}

#[doc(hidden)]
pub mod provider {
    pub use macula_infra::dht::provider::{
        ContentRejected, DhtProviderRecord, SignedProviderEnvelope, VerifiedProviderEntry,
    };
    #[doc(hidden)]
    pub use macula_infra::dht::provider::{
        DhtProviderRecord as Provider, SignedProviderEnvelope as Signed,
        VerifiedProviderEntry as Verified,
    };
    #[doc(hidden)]
    pub use macula_infra::dht::signed::ContentRejected as Refusal;
}

#[doc(hidden)]
pub mod record {
    pub use macula_infra::dht::record::{
        ContentRejected, Record, SignedRecordEnvelope, VerifiedRecordEntry,
    };
    #[doc(hidden)]
    pub use macula_infra::dht::record::{
        SignedRecordEnvelope as Signed, VerifiedRecordEntry as Verified,
    };
    #[doc(hidden)]
    pub use macula_infra::dht::signed::ContentRejected as Refusal;
}

#[doc(hidden)]
pub mod rules {
    pub use macula_infra::dht::validation::{
        BuiltinValidator, Content, Limits, Oversized, Part, RecordPolicy, SignError, Validator,
        ValidatorInput, Validators, own_name, space,
    };
    #[doc(hidden)]
    pub use macula_infra::dht::validation::{
        BuiltinValidator as Writers, RecordPolicy as Rules, ValidatorInput as Entry,
    };
}

#[doc(hidden)]
pub mod signed {
    #[doc(hidden)]
    pub use macula_infra::dht::signed::{ContentRejected as Refusal, SignableContent as Statement};
    pub use macula_infra::dht::signed::{ContentRejected, SignableContent, Signed, Verified};
}

#[doc(hidden)]
pub mod wire {
    #[doc(hidden)]
    pub use macula_infra::dht::wire::DhtRejectReason as Refusal;
    pub use macula_infra::dht::wire::{
        BODY_LEN_MAX, CONTACTS_MAX, DhtDecodeError, DhtRejectReason, DhtReply, KademliaRpc,
        OPS_MAX, OpKind, OpResult, PROVIDERS_MAX, Request,
    };
}
