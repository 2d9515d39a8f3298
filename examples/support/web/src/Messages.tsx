import type { Immutable } from "macula-client";
import { memo } from "react";
import type { Latest, Message } from "./api";
import { Avatar, Logo } from "./Avatar";
import { nameOf, type Session } from "./session";
import { formatTime } from "./time";

interface Props {
  id: string;
  messages: Immutable<Latest["messages"]>;
  session: Session;
}

export function Messages({ id, messages, session }: Props) {
  const customer = id.slice(0, id.lastIndexOf("/"));
  return messages.map(([index, message]) => (
    <Bubble key={index} message={message} customer={customer} reader={session.user} />
  ));
}

interface BubbleProps {
  message: Immutable<Message>;
  customer: string;
  reader: string;
}

// A view keeps the identity of unchanged objects, so a new message renders only itself.
const Bubble = memo(function Bubble({ message: { author, text, at_ms }, customer, reader }: BubbleProps) {
  if (author.role === "system" || author.role === "tool") {
    return (
      <p className="notice text" data-role={author.role}>
        {text}
      </p>
    );
  }

  const user = author.role === "staff" ? author.user : customer;
  const isModel = author.role === "model";
  return (
    <article className={!isModel && user === reader ? "message own" : "message"}>
      {isModel ? <Logo /> : <Avatar user={user} />}
      <header>
        <strong>{isModel ? "Assistant" : nameOf(user)}</strong>
        {author.role === "staff" && <span className="badge">Staff</span>}
        <time className="muted">{formatTime(at_ms)}</time>
      </header>
      <p className="text">{text}</p>
    </article>
  );
});
