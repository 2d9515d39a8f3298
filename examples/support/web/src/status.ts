import type { Status } from "./api";

export const STATUS_NAMES: Record<Status, string> = {
  needs_staff: "Needs staff",
  approval: "Needs approval",
  working: "Working",
  open: "Open",
  resolved: "Resolved",
};
