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
    pub use macula_infra::dht::key::{BITS, Distance, KademliaId as Key, KademliaId, RealmId};
}

#[doc(hidden)]
pub mod proto {
    #[cfg(feature = "test-util")]
    pub use macula_infra::dht::proto::bug;
    pub use macula_infra::dht::proto::{
        cache, density, limits, providers, published, requests, time,
    };

    pub mod diversity {
        pub use macula_infra::dht::proto::diversity::NetworkPrefix as Prefix;
        pub use macula_infra::dht::proto::diversity::{Limits, NetworkPrefix};
    }

    pub mod lookup {
        pub use macula_infra::dht::proto::lookup::{
            Config, DhtLookupOutcome, DhtStopReason, Input, Lookup, Output, PEERS_MAX,
        };
        pub use macula_infra::dht::proto::lookup::{
            DhtLookupOutcome as Outcome, DhtStopReason as End,
        };
    }

    pub mod node {
        #[cfg(feature = "test-util")]
        pub use macula_infra::dht::proto::node::DhtDefect;
        pub use macula_infra::dht::proto::node::{
            Command, CommandId, Config, DhtMode, DhtQueryError, DhtQueryResult, DhtStoreStatus,
            GetProvidersOk, GetRecordOk, Input, Kademlia, Output, ProviderList, PutRecordOk,
            Quorum, RecordRole, Stats,
        };
        pub use macula_infra::dht::proto::node::{
            DhtQueryError as Failure, DhtQueryResult as Answer, DhtStoreStatus as Told,
            GetProvidersOk as Providing, GetRecordOk as Got, PutRecordOk as Stored,
        };
    }

    pub mod peer {
        pub use macula_infra::dht::proto::peer::KeyedContact as Peer;
        pub use macula_infra::dht::proto::peer::KeyedContact;
    }

    pub mod records {
        pub use macula_infra::dht::proto::records::RecordCondition as Condition;
        pub use macula_infra::dht::proto::records::{
            Bound, Config, Output, PutOutcome, RecordCondition, Records,
        };
    }

    pub mod table {
        pub use macula_infra::dht::proto::table::{
            Config, KBuckets, OUTPUTS_MAX, Output, PeerInsertResult, RoutingSnapshot, SavedPeer,
            Stats,
        };
        pub use macula_infra::dht::proto::table::{
            RoutingSnapshot as Snapshot, SavedPeer as Saved,
        };
    }
}

#[doc(hidden)]
pub mod provider {
    pub use macula_infra::dht::provider::{
        ContentRejected, DhtProviderRecord, DhtProviderRecord as Provider, SignedProviderEnvelope,
        SignedProviderEnvelope as Signed, VerifiedProviderEntry, VerifiedProviderEntry as Verified,
    };
    pub use macula_infra::dht::signed::ContentRejected as Refusal;
}

#[doc(hidden)]
pub mod record {
    pub use macula_infra::dht::record::{
        ContentRejected, Record, SignedRecordEnvelope, SignedRecordEnvelope as Signed,
        VerifiedRecordEntry, VerifiedRecordEntry as Verified,
    };
    pub use macula_infra::dht::signed::ContentRejected as Refusal;
}

#[doc(hidden)]
pub mod rules {
    pub use macula_infra::dht::validation::{
        BuiltinValidator, BuiltinValidator as Writers, Content, Limits, Oversized, Part,
        RecordPolicy, RecordPolicy as Rules, SignError, Validator, ValidatorInput,
        ValidatorInput as Entry, Validators, own_name, space,
    };
}

#[doc(hidden)]
pub mod signed {
    pub use macula_infra::dht::signed::{
        ContentRejected as Refusal, ContentRejected, SignableContent as Statement, SignableContent,
        Signed, Verified,
    };
}

#[doc(hidden)]
pub mod wire {
    pub use macula_infra::dht::wire::{
        BODY_LEN_MAX, CONTACTS_MAX, DhtDecodeError, DhtRejectReason as Refusal, DhtRejectReason,
        DhtReply, KademliaRpc, OPS_MAX, OpKind, OpResult, PROVIDERS_MAX, Request,
    };
}
