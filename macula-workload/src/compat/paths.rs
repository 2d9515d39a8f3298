//! Names that exist only for the programs of earlier releases: former names, and internals that were public.
//!
//! Each public module re-exports each item of the module of its name from here. No name may be removed.

pub(crate) mod admin {
    // Names of release 0.1.0.
    #[doc(hidden)]
    #[expect(deprecated, reason = "programs may still use them")]
    pub use macula_workload_operations::admin::{
        CrdtUpdate as Deed,
        compat::{Request, ask, follow},
    };
}

pub(crate) mod access {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::access::{AUDITED_MAX, Audit, ChangeRecord, DenialRecord, RULES_MAX};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::access::{
        Authorizer as Access, DenialRecord as Audited, PermissionRule as Rule,
        RuleEffect as Effect, RuleSet as Rules,
    };
}

pub(crate) mod bootstrap {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::bootstrap::needs_zone;
}

pub(crate) mod consensus {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::consensus::{
        Consensus, MeshView, RaftKvParts, VoterHandles, VoterProblem, VoterServices,
        has_voter_files, supervisor,
    };

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::consensus::{
        ClusterRole as Role, InvalidClusterConfig as InvalidConfig, RaftKvParts as Parts,
        VoterHandles as Voter, VoterServices as Services,
    };
}

pub(crate) mod crdt {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::crdt::{Replicator, dot, kind, replication, state, store, traits};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::crdt::{
        ChangeEvent as Delivery, ConsistencyLevel as Level, DeltaBuilder as Changes,
        KeySubscription as Subscription, ReplicatedKey as Key, ReplicationConfig as Settings,
        UpdateFailure as Failed,
    };

    #[doc(hidden)]
    pub mod codec {
        pub use macula_platform::crdt::codec::{
            ByteCursor, ByteCursor as Reader, Decoder, Encoder, InvalidEncoding,
            InvalidEncoding as DecodeError, RewindPoint, RewindPoint as Mark, StateDigest,
            StateDigest as Digest, VERSION, put_number, put_ordered,
        };
    }

    #[doc(hidden)]
    pub mod config {
        pub use macula_platform::crdt::config::{
            BUCKET_LEN_MAX, BucketConfigError as Invalid, BucketConfigError, Config,
            CrdtConfigError, FRAME_LEN_MIN, ReplicationConfig,
        };
    }

    #[doc(hidden)]
    pub mod context {
        pub use macula_platform::crdt::context::{DotSet as Context, DotSet};
    }

    #[doc(hidden)]
    pub mod contract {
        pub use macula_platform::crdt::traits::{
            Crdt, Delta, StateChunk, StateChunk as Piece, StatePath, StatePath as Place, Tidy,
        };
    }

    #[doc(hidden)]
    pub mod proto {
        pub use macula_platform::crdt::proto::{
            BucketWriteBatch, CausalToken, CausalToken as Token, Checkpoint, ConsistencyLevel,
            Event, Input, KeyMutation, MemberEviction, Output, Replica, ReplicaParts,
            ReplicaStartError, SavedBucket, Skew, Stats, UpdateFailure, UpdateOutcome,
            UpdateOutcome as Done,
        };
    }

    #[doc(hidden)]
    pub mod settings {
        pub use macula_platform::crdt::settings::{
            BUCKET_LEN_MAX, BucketConfigError, Config, CrdtConfigError, CrdtConfigError as Invalid,
            FRAME_LEN_MIN, ReplicationConfig, ReplicationConfig as Settings,
        };
    }

    #[doc(hidden)]
    pub mod stamps {
        pub use macula_platform::crdt::stamps::{WriteClock as Stamps, WriteClock};
    }

    #[doc(hidden)]
    pub mod write {
        pub use macula_platform::crdt::write::{MutationContext as Write, MutationContext};
    }

    #[doc(hidden)]
    pub mod bucket {
        pub use macula_platform::crdt::bucket::{
            Bucket, CrdtEntry as Entry, CrdtEntry, KeyDelta, put_state, take_state,
        };
    }

    #[doc(hidden)]
    pub mod tree {
        pub use macula_platform::crdt::tree::{
            BuildError, ReplicaOrigin, ReplicaOrigin as Origin, ReplicationTransport,
            ReplicationTransport as Wiring, Replicator, ReplicatorParts, ReplicatorParts as Parts,
            number_of, worker,
        };
    }

    pub(crate) mod limits {
        #[doc(hidden)]
        pub use macula_platform::crdt::limits::{Limits, UpdateRefused as Refused};
    }
}

pub(crate) mod dht {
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
                Config, KBuckets, OUTPUTS_MAX, Output, PeerInsertResult, RoutingSnapshot,
                SavedPeer, Stats,
            };
            pub use macula_infra::dht::proto::table::{
                RoutingSnapshot as Snapshot, SavedPeer as Saved,
            };
        }
    }

    #[doc(hidden)]
    pub mod provider {
        pub use macula_infra::dht::provider::{
            ContentRejected, DhtProviderRecord, DhtProviderRecord as Provider,
            SignedProviderEnvelope, SignedProviderEnvelope as Signed, VerifiedProviderEntry,
            VerifiedProviderEntry as Verified,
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
            ContentRejected as Refusal, ContentRejected, SignableContent as Statement,
            SignableContent, Signed, Verified,
        };
    }

    #[doc(hidden)]
    pub mod wire {
        pub use macula_infra::dht::wire::{
            BODY_LEN_MAX, CONTACTS_MAX, DhtDecodeError, DhtRejectReason as Refusal,
            DhtRejectReason, DhtReply, KademliaRpc, OPS_MAX, OpKind, OpResult, PROVIDERS_MAX,
            Request,
        };
    }
}

pub(crate) mod election {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::election::{CandidateParts, actor, limits, proto};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::election::{
        ActorCampaign as Nomination, CandidateParts as Parts, FencingToken as Token,
        LeaderDeposed as Over, LossReason as Why,
    };

    #[doc(hidden)]
    pub mod observation {
        pub use macula_platform::election::observation::{
            ElectionPage as Page, ElectionPage, Leader, LeaderUpdate, Observation, Observed,
        };
    }
}

pub(crate) mod kv {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::kv::{
        NAME, StoreClientParts, StoreServer, TtlPutResponse, access_name, access_pattern, actor,
        lease_timers,
    };

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::compat::{TypedStore, TypedStore as Typed};
    #[doc(hidden)]
    pub use macula_platform::kv::{
        ClusterAdmin as Operator, ClusterMemberStatus as Status, Consistency as Level,
        ForeignVoter as Stranger, InvalidStoreConfig as InvalidConfig, LeaseGrant as Held,
        StoreClientParts as Parts, StoreServer as Service, TxnResponse as Done,
    };

    #[doc(hidden)]
    pub mod expiry {
        pub use macula_platform::kv::lease_timers::{
            Input, LeaseTimers as Expiry, LeaseTimers, Output,
        };
    }

    #[doc(hidden)]
    pub mod state {
        pub use macula_platform::kv::state::{
            Events, KeyPage as Page, KeyPage, Lease, State, after_prefix,
        };
    }

    pub(crate) mod limits {
        #[doc(hidden)]
        pub use macula_platform::kv::limits::{
            ANSWERS_LEN_MAX, ANSWERS_MAX, CLAIMS, DEPARTED, DEPARTED_MAX, EVENTS_LEN_MAX,
            EVENTS_MAX, EVENTS_SCAN_MAX, PAGE_LEN_MAX, PRESENCE, PRESENCE_TTL_MS, RESTORING,
            SESSIONS_MAX,
        };
    }

    pub(crate) mod command {
        #[doc(hidden)]
        pub use macula_platform::kv::command::{
            Command, Compare as Holds, KeyValue as Item, KvCommandResult,
            KvCommandResult as Answer, KvRejection as Refusal, KvSessionRequest,
            KvSessionRequest as Once, LeaseCheckpoint, NOBODY, TxnCondition as Condition,
            TxnOp as Op,
        };
    }
}

pub(crate) mod membership {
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

    pub(crate) mod update {
        #[doc(hidden)]
        pub use macula_infra::membership::update::{
            Accusation as Claim, Accusation, AccusedStatus as Verdict, AccusedStatus,
            MemberRole as Role, MemberState as Belief, MemberState, MemberStatus as Status,
            NodeRecord as Presence, NodeRecord, RecordVersion as Stamp, RecordVersion,
            SignedNodeRecord as Seen, SignedNodeRecord, Update,
        };
    }
}

pub(crate) mod mesh {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::mesh::ShutdownGuard;

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::mesh::ShutdownGuard as Ending;
}

pub(crate) mod names {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::names::Resolver;

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::names::Resolver as Names;
}

pub(crate) mod pool {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::pool::{AddressBook, config, proto};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::pool::{ConnectError as LinkError, ProtectReason as Class};
}

pub(crate) mod pubsub {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::pubsub::{config, proto};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::pubsub::{
        ActorSubscription as Subscribing, DeliveryReport as Report, DropReason as Reason,
        GapReason as Missed, PublishOutcome as Published, SubscriberUncertainty as Doubt,
    };
}

pub(crate) mod raft {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::raft::{
        ConsensusNode, ConsensusNodeParts, ConsensusStartError, DRIFT, ProposeError,
        ReplicatedState, bootstrap, checksummed, election_timer, minus_drift, timer,
    };

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::raft::{
        ClusterMembers as Members, ConsensusNode as Member, ConsensusNodeParts as Parts,
        ConsensusStartError as StartError, ReplicatedState as Replicated,
    };

    #[doc(hidden)]
    pub mod actor {
        pub use macula_platform::raft::actor::{
            RaftMsg as Told, RaftMsg, RaftNodeStatus as Standing, RaftNodeStatus,
            RaftRunner as Keeper, RaftRunner, RaftRunnerState as Life, RaftRunnerState,
            RaftSlot as Group, RaftSlot, Rebuild as Anew, Rebuild, worker,
        };
    }

    #[doc(hidden)]
    pub mod media {
        pub use macula_platform::raft::media::{
            CopyDetector, FileStorage, FileStorage as Medium, Folder, Memory, SimulatedLatency,
            SimulatedLatency as Lag, StoreError,
        };
    }

    #[doc(hidden)]
    pub use macula_platform::raft::checksummed as sealed;

    #[doc(hidden)]
    pub mod elector {
        pub use macula_platform::raft::election_timer::{
            Config, ElectionTimer, ElectionTimer as Elector, Input, Output, RoleAndConfig,
            RoleAndConfig as Standing,
        };
    }

    #[doc(hidden)]
    pub mod snapshots {
        pub use macula_platform::raft::snapshots::{
            CHUNK_LEN_MAX, SnapshotReader, SnapshotReader as Image, SnapshotWriter,
            SnapshotWriter as Draft, Snapshots,
        };
    }

    #[doc(hidden)]
    pub mod types {
        pub use macula_platform::raft::types::{
            Command, LogId, MemberId, RaftEntry, RaftEntry as Entry, SnapshotMeta, StorageError,
            StoredMembership, StoredMembership as Membership, Types, Vote,
        };
    }
}

pub(crate) mod registers {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::registers::{BUCKET, worker};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::registers::{
        ChangeOrigin as Origin, RegisterChange as Change, RegisterChangeEvent as Delivery,
        RegisterSubscription as Changes,
    };
}

pub(crate) mod relay {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::relay::{ForwardingDefect, client, routes, server};

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::relay::{
        ClientMode as Use, ForwardingDefect as Bug, ForwardingStats as Carried,
    };

    #[doc(hidden)]
    pub mod ledger {
        pub use macula_infra::relay::server::{
            Config, ForwardError, ForwardError as NotCarried, GRACE, KIB_PER_S_MAX, RelayTenant,
            RelayTenant as Realm, ReservationRefused, ReservationRefused as Denial,
            ReservationTable, ReservationTable as Ledger,
        };
    }

    #[doc(hidden)]
    pub mod paths {
        pub use macula_infra::relay::routes::{
            RelayRoute, RelayRoute as Way, RouteTable, RouteTable as Paths,
        };
    }

    #[doc(hidden)]
    pub mod reserver {
        pub use macula_infra::relay::client::{
            Input, Output, ReservationManager as Reserver, ReservationManager,
        };
    }
}

pub(crate) mod remote {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::remote::ServiceRegistry;

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::remote::{
        CallRefusal as Refusal, ServiceRegistration as Serving, ServiceRegistry as Served,
    };
}

pub(crate) mod rpc {
    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::rpc::{Advertisement as Advertised, ProcedureProvider as Provider};
}

pub(crate) mod singleton {
    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_platform::singleton::ElectedChildError as Invalid;
}

pub(crate) mod supervision {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_core::supervision::{
        BlockingDetector, ChildKey, TreeEnvironment, error, exit, path_of, watched,
    };

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_core::supervision::{
        ActorCallError as CallError, Availability as Presence, ChildCounts as Counts,
        ChildKey as Key, CrashReport as Report, RunningTree as Root, SupervisorFlags as Flags,
        TreeEventKind as What, WhileRestarting as Absence,
    };

    #[doc(hidden)]
    pub mod event {
        pub use macula_core::supervision::event::{
            CrashReport, CrashReport as Report, DeadLetterReason, DeadLetterReason as DeadReason,
            Event, Offender, TreeEventKind, TreeEventKind as What,
        };
    }

    #[doc(hidden)]
    pub mod policy {
        pub use macula_core::supervision::policy::{
            AutoShutdown, Backoff, ChildKind, ChildPolicy, IllegalPolicy, LIVENESS_MIN, Restart,
            Shutdown, Strategy, SupervisorFlags as Flags, SupervisorFlags,
        };
    }

    #[doc(hidden)]
    pub mod proto {
        pub use macula_core::supervision::proto::{
            AdminReply, AdminRequestId, ChildCounts, ChildFate, ChildInfo, ChildKey, ChildState,
            FailureRow, HELD_MAX, Input, KILL_GRACE, LifecycleChange, LifecycleChange as Change,
            Output, ReportContext, ReportContext as Context, Request, STOP_WAVE_MAX, Spec,
            SupervisorMachine, Target,
        };
    }
}

pub(crate) mod transport {
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::transport::{
        Connection, ConnectionLimits, EmptyBody, Endpoint, EndpointActor, EndpointActorState,
        EndpointFailed, EndpointParts, EndpointSlot, EndpointStartError, Goodbye,
        IncomingConnection, IncomingHandler, IncomingStreams, LocalNode, PeerHandle, SocketId,
        Sockets, TWIN_HINT, Twin, UNSUPPORTED, Unsupported, UntypedStream, kind, metrics, worker,
    };
    // Internals, which programs could reach in release 546fc10.
    #[doc(hidden)]
    #[cfg(feature = "test-util")]
    pub use macula_infra::transport::MemoryNetwork;

    // Names of release 546fc10.
    #[doc(hidden)]
    pub use macula_infra::transport::{
        AdmissionLimits as Admission, EmptyBody as Pulse, EndpointActorState as Running,
        EndpointFailed as Broken, EndpointParts as Parts, EndpointSlot as Current,
        EndpointStartError as StartError, IncomingConnection as Arrival, IncomingHandler as Sink,
        IncomingStreams as Streams, LocalNode as Me, PeerHandle as Opener,
        UntypedStream as Pending,
    };

    #[doc(hidden)]
    pub mod lane {
        pub use macula_infra::transport::lane::{
            BULK, BULKS_MAX, BodyReader, BodyReader as Body, BodyStreams, BodyStreams as Bulks,
            BulkError, BulkReader, BulkSender, FrameReader, FrameReader as Reader, FrameWriter,
            FrameWriter as Sender, Lane, ReadError, SendFrameError, SendFrameError as SendError,
            TypedStream, TypedStream as Incoming,
        };
    }

    #[doc(hidden)]
    pub mod overlay {
        pub use macula_infra::transport::overlay::{
            Datagram, Overlay, PacketSink as Carrier, PacketSink, is_overlay,
        };
    }

    pub(crate) mod tls {
        #[doc(hidden)]
        pub use macula_infra::transport::tls::{
            ALPN, ALPN_JOIN_PROOF, KeyAndChain as Showing, PeerVerifyError as Refusal,
            RealmAuthorities as Realm, UnusableList, VerifiedPeer, VerifiedPeer as Judged,
            verify_peer, verify_peer as judge,
        };
    }
}
