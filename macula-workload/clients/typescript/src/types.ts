// Operations on the generated type `Api`.

export type At<T, Key> = Key extends keyof T ? T[Key] : never;
export type Names<Routes> = [Routes[keyof Routes]] extends [never] ? never : keyof Routes & string;
export type Value<Routes, Name> = At<At<Routes, Name>, "value">;
export type Body<Routes, Name> = At<At<Routes, Name>, "body">;

/** Requests, views or presence of a kind. */
export type OfKind<Api, Group, Kind> = At<At<Api, Group>, Kind>;

/** `T`, read-only in depth. */
export type Immutable<T> = T extends (infer Item)[]
  ? Item[] extends T
    ? readonly Immutable<Item>[]
    : ImmutableFields<T>
  : T extends object
    ? ImmutableFields<T>
    : T;
// A mapped array type expands at once, which never ends for a recursive one. So only tuples are mapped.
type ImmutableFields<T> = { readonly [Key in keyof T]: Immutable<T[Key]> };

/** Value of a view. The gateway ends a view in place of sending `null`. */
export type Snapshot<Views, Name> = Immutable<Exclude<Value<Views, Name>, null>>;

/** Arguments of a call after its name. A body that may be `null` can be left out. */
export type CallArguments<Request, Options> = null extends Request
  ? [body?: Immutable<Request>, options?: Options]
  : [body: Immutable<Request>, options?: Options];
