//! Rust examples in `README.md` and `docs/`, compiled and run as doc tests.

/// Adds the examples of pages to the doc tests.
macro_rules! pages {
    ($($name:ident $path:literal)*) => {
        $(
            #[doc = include_str!($path)]
            #[derive(Debug)]
            pub struct $name;
        )*
    };
}

pages! {
    Readme "../../README.md"
    Actors "../../docs/actors.md"
    Backup "../../docs/backup.md"
    BuildingBlocks "../../docs/building-blocks.md"
    Calls "../../docs/calls.md"
    ChangingTypes "../../docs/changing-types.md"
    Collections "../../docs/collections.md"
    Deletion "../../docs/deletion.md"
    Elections "../../docs/elections.md"
    Entities "../../docs/entities.md"
    Errors "../../docs/errors.md"
    FromAkkaOrleans "../../docs/from-akka-orleans.md"
    FromErlangMacula "../../docs/from-erlang-macula.md"
    FromNats "../../docs/from-nats.md"
    FromOtp "../../docs/from-otp.md"
    FromRactor "../../docs/from-ractor.md"
    Jobs "../../docs/jobs.md"
    JobResults "../../docs/job-results.md"
    KeyValue "../../docs/key-value.md"
    Network "../../docs/network.md"
    Observability "../../docs/observability.md"
    Operating "../../docs/operating.md"
    Projections "../../docs/projections.md"
    PublishSubscribe "../../docs/publish-subscribe.md"
    RecipeConnection "../../docs/recipe-connection.md"
    RecipeDeleteUser "../../docs/recipe-delete-user.md"
    RecipeDevice "../../docs/recipe-device.md"
    RecipePayment "../../docs/recipe-payment.md"
    RecipePipeline "../../docs/recipe-pipeline.md"
    RecipeRateLimit "../../docs/recipe-rate-limit.md"
    RecipeSql "../../docs/recipe-sql.md"
    ReplicatedData "../../docs/replicated-data.md"
    Supervision "../../docs/supervision.md"
    Tasks "../../docs/tasks.md"
    Testing "../../docs/testing.md"
    Why "../../docs/why.md"
}
