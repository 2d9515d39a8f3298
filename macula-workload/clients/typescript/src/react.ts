// Hooks for React. The rest of the package does not import this module.
import { useEffect, useMemo, useSyncExternalStore } from "react";
import type { Client, EntityCallOptions, Status, Stop } from "./api.js";
import type { MaculaError } from "./errors.js";
import type { Timer } from "./protocol.js";
import type { At, Body, CallArguments, Immutable, Names, OfKind, Snapshot, Value } from "./types.js";

/** Time for which items of a job wait for further ones, so that a burst causes one render. */
const ITEMS_DELAY_MS = 16;

/** Hooks of one client. An `id` that is `undefined` skips a hook. On a server, each hook returns its first state. */
export interface Hooks<Api> {
  /** Follows a view. All components with the same view share one stream. */
  useView: <Kind extends Names<At<Api, "views">>, Name extends Names<OfKind<Api, "views", Kind>>>(
    kind: Kind,
    id: string | undefined,
    name: Name,
    ...rest: ParamsArguments<Body<OfKind<Api, "views", Kind>, Name>>
  ) => ViewState<Snapshot<OfKind<Api, "views", Kind>, Name>>;
  /** Returns a function that calls an entity, and by default resolves only when the views show its effect. */
  useCall: <Kind extends Names<At<Api, "entities">>, Name extends Names<OfKind<Api, "entities", Kind>>>(
    kind: Kind,
    id: string,
    name: Name,
  ) => CallState<
    CallArguments<Body<OfKind<Api, "entities", Kind>, Name>, EntityCallOptions<OfKind<Api, "views", Kind>>>,
    Value<OfKind<Api, "entities", Kind>, Name>
  >;
  /** Makes the user present while the component is mounted, with this value. */
  usePresence: <Kind extends Names<At<Api, "presence">>>(
    kind: Kind,
    id: string | undefined,
    value?: Immutable<Body<At<Api, "presence">, Kind>>,
  ) => PresenceState<Immutable<Value<At<Api, "presence">, Kind>>>;
  /** Collects the output of a job. */
  useJobOutput: <Queue extends Names<At<Api, "outputs">>>(
    queue: Queue,
    id: string | undefined,
  ) => OutputState<Value<At<Api, "outputs">, Queue>>;
  useStatus: () => StatusState;
}

export interface ViewState<T> {
  /** `undefined` until the first value, and after an error that has ended the view. */
  readonly value: T | undefined;
  /** The reason why the value is missing or old. The next value removes it. */
  readonly error: MaculaError | undefined;
}

export interface CallState<Arguments extends unknown[], Reply> {
  /** The function stays the same between renders. Its failure is also in `error`, so it needs no `catch`. */
  readonly call: (...rest: Arguments) => Promise<Reply>;
  readonly isPending: boolean;
  /** Error of a call, until the next one begins. */
  readonly error: MaculaError | undefined;
}

export interface PresenceState<Users> {
  /** Values by the ids of the present users. Empty until the first list arrives. */
  readonly users: Users;
  readonly error: MaculaError | undefined;
}

export interface OutputState<Item> {
  /** Items of the current attempt. */
  readonly items: readonly Item[];
  /** Whether some items are missing. */
  readonly hasGap: boolean;
  readonly hasEnded: boolean;
  readonly error: MaculaError | undefined;
}

export interface StatusState {
  readonly status: Status;
  readonly error: MaculaError | undefined;
  /** Id of the user, from the first connection on. */
  readonly user: string | undefined;
}

type ParamsArguments<Params> = [Params] extends [never]
  ? []
  : null extends Params
    ? [params?: Immutable<Params>]
    : [params: Immutable<Params>];

/** Starts a stream that changes a state, and returns the function that stops it. */
type Source<State> = (update: (change: Partial<State>) => void) => Stop;

const NO_VIEW: ViewState<unknown> = { value: undefined, error: undefined };
const NO_CALLS = { pending: 0, error: undefined as MaculaError | undefined };
const NO_USERS: PresenceState<unknown> = { users: {}, error: undefined };
const NO_OUTPUT: OutputState<unknown> = { items: [], hasGap: false, hasEnded: false, error: undefined };
const NO_STATUS: StatusState = { status: "connecting", error: undefined, user: undefined };

/** Returns the hooks of a client. Call it once, in the module that creates the client. */
export function createHooks<Api>(client: Client<Api>): Hooks<Api> {
  const app = client as unknown as Client;
  return {
    useView: (kind: string, id: string | undefined, name: string, params?: unknown) =>
      useView(app, kind, id, name, params),
    useCall: (kind: string, id: string, name: string) => useCall(app, kind, id, name),
    usePresence: (kind: string, id: string | undefined, value?: unknown) => usePresence(app, kind, id, value),
    useJobOutput: (queue: string, id: string | undefined) => useJobOutput(app, queue, id),
    useStatus: () => useStatus(app),
  } satisfies Record<keyof Hooks<Api>, unknown> as unknown as Hooks<Api>;
}

function useView(app: Client, kind: string, id: string | undefined, name: string, params: unknown) {
  // A component makes new parameters in each render, so their content is the key.
  return useSource(NO_VIEW, [app, kind, id, name, keyOf(params)], (update) => {
    if (id === undefined) return () => undefined;
    return app.entity(kind, id).follow(name, (value) => update({ value, error: undefined }), {
      params,
      onStale: (error) => update({ error }),
      onError: (error) => update({ value: undefined, error }),
    });
  });
}

function useCall(app: Client, kind: string, id: string, name: string) {
  // The calls of an earlier entity go on, and change only their own state.
  const calls = useMemo(() => {
    let state = NO_CALLS;
    const listeners = new Set<() => void>();
    const update = (change: Partial<typeof state>) => {
      state = { ...state, ...change };
      for (const listener of listeners) listener();
    };

    const call = (body?: unknown, options?: EntityCallOptions<never>) => {
      update({ pending: state.pending + 1, error: undefined });
      const reply = app.entity(kind, id).call(name, body, { awaitViews: true, ...options });
      void reply.then(
        () => update({ pending: state.pending - 1 }),
        (error: unknown) => update({ pending: state.pending - 1, error: error as MaculaError }),
      );
      return reply;
    };

    const subscribe = (onChange: () => void) => {
      listeners.add(onChange);
      // A listener keeps the client connected, and lets it close its socket after the last component.
      const stop = app.onStatus(() => undefined);
      return () => {
        listeners.delete(onChange);
        stop();
      };
    };
    return { call, subscribe, get: () => state };
  }, [app, kind, id, name]);

  const { pending, error } = useSyncExternalStore(calls.subscribe, calls.get, () => NO_CALLS);
  return { call: calls.call, isPending: pending > 0, error };
}

function usePresence(app: Client, kind: string, id: string | undefined, value: unknown) {
  // The value and the stream change independently, and each needs the other.
  const current = useMemo<{ value?: unknown; send?: () => void }>(() => ({}), []);
  useEffect(() => {
    current.value = value;
    current.send?.();
  }, [current, keyOf(value)]);

  return useSource(NO_USERS, [app, kind, id], (update) => {
    if (id === undefined) return () => undefined;

    // The next value removes the refusal of an earlier one.
    let isRefused = false;
    const onStale = (error: MaculaError) => {
      isRefused = error.code === "invalid";
      update({ error });
    };
    const presence = app.entity(kind, id).join((users) => update({ users, error: undefined }), {
      onStale,
      onError: (error) => update({ ...NO_USERS, error }),
    });

    current.send = () => {
      if (isRefused) update({ error: undefined });
      isRefused = false;
      try {
        presence.set(current.value);
      } catch (error) {
        // An exception in an effect would unmount the whole page.
        onStale(error as MaculaError);
      }
    };
    current.send();
    return () => {
      delete current.send;
      presence.leave();
    };
  });
}

function useJobOutput(app: Client, queue: string, id: string | undefined) {
  return useSource(NO_OUTPUT, [app, queue, id], (update) => {
    if (id === undefined) return () => undefined;
    let items: unknown[] = [];
    let hasGap = false;
    let timer: Timer | undefined;
    const show = (change?: Partial<OutputState<unknown>>) => {
      clearTimeout(timer);
      timer = undefined;
      update({ items: [...items], hasGap, error: undefined, ...change });
    };

    const onItem = (item: unknown) => {
      items.push(item);
      timer ??= setTimeout(() => show(), ITEMS_DELAY_MS);
    };
    const stop = app.output(queue, id, onItem, {
      // After a reconnect, the items so far come again at once. The delay keeps them on the screen meanwhile.
      onRestart: () => {
        items = [];
        hasGap = false;
        timer ??= setTimeout(() => show(), ITEMS_DELAY_MS);
      },
      onGap: () => {
        hasGap = true;
        show();
      },
      onEnd: () => show({ hasEnded: true }),
      onStale: (error) => show({ error }),
      onError: (error) => show({ hasEnded: true, error }),
    });
    return () => {
      clearTimeout(timer);
      stop();
    };
  });
}

function useStatus(app: Client) {
  return useSource(NO_STATUS, [app], (update) =>
    app.onStatus(async (status, error) => {
      update({ status, error });
      if (status === "ready") update({ user: await app.user() });
    }),
  );
}

/**
 * Returns the state of a source, which begins again when a key changes.
 *
 * Only the commit of a component starts its source. So a render that React discards, or one on a server, opens nothing.
 */
function useSource<State extends object>(first: State, keys: unknown[], source: Source<State>): State {
  const store = useMemo(() => {
    let state = first;
    const subscribe = (onChange: () => void) =>
      source((change) => {
        state = { ...state, ...change };
        onChange();
      });
    return { subscribe, get: () => state };
  }, keys);
  return useSyncExternalStore(store.subscribe, store.get, () => first);
}

function keyOf(value: unknown): string | undefined {
  return JSON.stringify(value, (_, part: unknown) => (typeof part === "bigint" ? Number(part) : part));
}
