import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { App } from "./App";
import { session } from "./session";
import { SignIn } from "./SignIn";
import "./styles/base.css";
import "./styles/sidebar.css";
import "./styles/chat.css";

const root = createRoot(document.getElementById("root") as HTMLElement);
root.render(<StrictMode>{session ? <App session={session} /> : <SignIn />}</StrictMode>);
