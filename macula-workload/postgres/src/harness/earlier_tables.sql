-- Tables and function that release 0.4.0 creates on Citus.
SELECT pg_advisory_xact_lock(hashtext('macula_entity_store')), set_config('client_min_messages', 'warning', true),
    set_config('citus.shard_replication_factor', '1', true), set_config('citus.multi_shard_modify_mode', 'sequential', true),
    set_config('search_path', coalesce(quote_ident(current_schema()), ''), true);
CREATE TABLE macula_entity_store (format integer PRIMARY KEY CHECK (format = 2), id text NOT NULL, epoch bigint NOT NULL);
INSERT INTO macula_entity_store VALUES (2, gen_random_uuid()::text, 0);
CREATE TABLE macula_entity_rows (key bytea, part integer, value bytea NOT NULL, PRIMARY KEY (key, part)) WITH (
    fillfactor = 70, autovacuum_vacuum_scale_factor = 0.02, autovacuum_analyze_scale_factor = 0.05, vacuum_index_cleanup = on);
CREATE TABLE macula_entity_fences (name bytea, part integer, epoch bigint NOT NULL, PRIMARY KEY (name, part));
SELECT create_distributed_table('macula_entity_rows', 'part', colocate_with => 'none');
SELECT create_distributed_table('macula_entity_fences', 'part', colocate_with => 'macula_entity_rows');
CREATE OR REPLACE FUNCTION macula_entity_commit(home integer, fence_parts integer[], fence_names bytea[],
    fence_epochs bigint[], row_parts integer[], row_keys bytea[], row_values bytea[])
RETURNS text LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE
    wanted record;
BEGIN
    PERFORM set_config('client_min_messages', 'warning', true);

    FOR wanted IN SELECT * FROM unnest(fence_parts, fence_names, fence_epochs) AS fences (part, name, epoch) ORDER BY name LOOP
        UPDATE macula_entity_fences SET epoch = epoch WHERE part = wanted.part AND name = '';
        PERFORM 1 FROM macula_entity_fences WHERE part = wanted.part AND name = wanted.name AND epoch = wanted.epoch FOR SHARE;
        IF NOT FOUND THEN RETURN 'fenced'; END IF;
    END LOOP;

    FOR wanted IN SELECT * FROM unnest(row_parts, row_keys, row_values) AS writes (part, key, value) LOOP
        IF wanted.value IS NULL THEN
            DELETE FROM macula_entity_rows WHERE part = wanted.part AND key = wanted.key;
        ELSE
            INSERT INTO macula_entity_rows VALUES (wanted.key, wanted.part, wanted.value)
            ON CONFLICT (key, part) DO UPDATE SET value = excluded.value;
        END IF;
    END LOOP;

    PERFORM 1 FROM pg_dist_placement WHERE groupid = (SELECT groupid FROM pg_dist_local_group)
        AND shardid = (SELECT get_shard_id_for_distribution_column('macula_entity_rows', home));
    RETURN CASE WHEN FOUND THEN 'done' ELSE 'forwarded' END;
END $$;
SELECT create_distributed_function('macula_entity_commit(integer, integer[], bytea[], bigint[], integer[], bytea[], bytea[])',
    'home', colocate_with => 'macula_entity_rows');
