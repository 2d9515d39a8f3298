import { useState } from "react";
import { useView } from "./macula";
import { Messages } from "./Messages";
import type { Session } from "./session";

/** Shows the pages before the latest messages, as far back as the user has asked. */
export function History({ id, pages, session }: { id: string; pages: number; session: Session }) {
  const [oldest, setOldest] = useState(pages);
  const shown = Array.from({ length: pages - oldest }, (_, offset) => oldest + offset);

  return (
    <>
      {oldest > 0 && (
        <button className="earlier" onClick={() => setOldest(oldest - 1)}>
          Show earlier messages
        </button>
      )}
      {shown.map((number) => (
        <Page key={number} id={id} number={number} session={session} />
      ))}
    </>
  );
}

function Page({ id, number, session }: { id: string; number: number; session: Session }) {
  const { value: messages = [], error } = useView("conversation", id, "Page", number);
  if (error && messages.length === 0) return <p role="alert">{error.message}</p>;
  return <Messages id={id} messages={messages} session={session} />;
}
