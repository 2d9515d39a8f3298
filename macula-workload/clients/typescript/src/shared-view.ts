import type { FollowOptions } from "./api.js";
import { type MaculaError, notify } from "./errors.js";
import { freeze, share } from "./patch.js";
import { reportStream, type Stream, type Streams, type StreamTarget } from "./streams.js";

/** Mark for "no value", which no view can have. */
const NONE = Symbol("none");

export interface Follower {
  readonly onValue: (value: unknown) => unknown;
  readonly options: FollowOptions;
}

export interface ViewEvents {
  /** The gateway has sent a value or an error. */
  answered(): void;
  ended(): void;
}

/** One stream of a view or of presence, for all of its followers in this client. */
export class SharedView {
  /** Whether a call has been answered that the last value may lack. */
  mayLag = false;
  readonly params: unknown;
  private readonly stream: Stream;
  /** Followers, each with the last value that it has got. */
  private readonly followers = new Map<Follower, unknown>();
  /** Values of presence as JSON, the latest one last. */
  private readonly values = new Map<Follower, string>();
  /** Last value of the gateway. */
  private latest: unknown = NONE;
  /** Value of the gateway on which the shown one is based. */
  private base: unknown = NONE;
  private shown: unknown = NONE;
  private staleError: MaculaError | undefined;
  private isRefreshing = false;

  constructor(
    streams: Streams,
    readonly target: StreamTarget,
    private readonly events: ViewEvents,
  ) {
    this.params = freeze(JSON.parse(target.params ?? "null"));
    const onValue = (value: unknown) => {
      this.latest = value;
      this.staleError = undefined;
      this.isRefreshing = false;
      events.answered();
    };
    this.stream = streams.start(target, onValue, {
      onStale: (error) => this.onStale(error),
      onError: (error) => this.onError(error),
      onClientClosed: () => this.end(),
    });
  }

  /** Returns true unless the gateway still owes the first frame of the stream. */
  isAnswered(): boolean {
    return this.stream.isAnswered || this.staleError !== undefined;
  }

  add(follower: Follower): void {
    this.followers.set(follower, NONE);

    // A new follower has to see the calls that its program has awaited.
    if (this.mayLag) this.refresh();
    if (this.isRefreshing && !this.staleError) return;

    // The program must hold the follower's `Stop` before a callback runs.
    const { staleError } = this;
    void Promise.resolve().then(() => {
      const isStillStale = staleError && staleError === this.staleError && this.followers.has(follower);
      if (isStillStale) notify(follower.options.onStale, staleError);
      else this.deliver(follower);
    });
  }

  remove(follower: Follower): void {
    if (!this.followers.delete(follower)) return;
    if (this.followers.size === 0) return this.end();
    this.removeValue(follower);
  }

  /** Sets the value of presence. A follower without a value leaves that of the others. */
  setValue(follower: Follower, json: string): void {
    if (!this.followers.has(follower)) return;
    if (json === "null") return this.removeValue(follower);
    this.values.delete(follower);
    this.values.set(follower, json);
    this.stream.setValue(json);
  }

  hasBase(): boolean {
    return this.base !== NONE;
  }

  /** Opens the stream again, which makes the gateway read the entity. */
  refresh(): void {
    this.mayLag = false;
    this.isRefreshing = true;
    this.stream.reopen();
  }

  /** Bases the shown value on the last one of the gateway. */
  advance(): void {
    this.base = this.latest;
  }

  /** Shows the base with some optimistic changes. */
  draw(change: (base: unknown) => unknown): void {
    if (this.base === NONE) return;
    const changed = change(this.base);

    // The gateway's values share their unchanged parts anyway. An optimistic one is made anew each time.
    const isOptimistic = changed !== this.base;
    this.shown = isOptimistic ? freeze(share(this.shown, changed)) : changed;
    for (const follower of [...this.followers.keys()]) this.deliver(follower);
  }

  private removeValue(follower: Follower): void {
    if (this.values.delete(follower)) this.stream.setValue([...this.values.values()].at(-1) ?? "null");
  }

  private deliver(follower: Follower): void {
    const last = this.followers.get(follower);
    // An earlier callback may have stopped this follower.
    if (!this.followers.has(follower) || this.shown === NONE || last === this.shown || this.staleError)
      return;
    this.followers.set(follower, this.shown);
    notify(follower.onValue, this.shown);
  }

  private onStale(error: MaculaError): void {
    // A refused value of presence leaves the list up to date.
    if (error.code === "invalid") return this.tell("onStale", "has refused a value", error);

    this.staleError = error;
    // The next value tells each follower of the recovery, even if it equals the last one.
    for (const follower of this.followers.keys()) this.followers.set(follower, NONE);
    this.tell("onStale", "is interrupted", error);
    this.events.answered();
  }

  private onError(error: MaculaError): void {
    // A callback that follows the view again has to get a new stream.
    this.events.ended();
    this.tell("onError", "has ended", error);
    this.followers.clear();
  }

  private tell(callback: "onStale" | "onError", event: string, error: MaculaError): void {
    const followers = [...this.followers.keys()];
    if (followers.some(({ options }) => !options[callback])) reportStream(this.target, event, error);
    for (const follower of followers) {
      if (this.followers.has(follower)) notify(follower.options[callback], error);
    }
  }

  private end(): void {
    this.followers.clear();
    this.stream.stop();
    this.events.ended();
  }
}
