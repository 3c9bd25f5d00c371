// The shapes of the server's JSON and of the page's views, for the type check in `make lint`. Times are in seconds.

export interface Interval {
  start: number;
  end: number;
}

/** A bar in the ethogram. A coded bout has the kind "label". */
export interface Item extends Interval {
  label: string;
  kind?: "label" | "suggestion" | "prediction";
  is_accepted?: boolean;
}

/** A row of the overview. `done` is a fraction, and recordings with the same `file_id` show the same video. */
export interface RecordingSummary {
  video: string;
  name: string;
  subject: string;
  /** The name and the value of each of the sheet's other columns. */
  columns: [string, string][];
  region: string;
  file_id: string;
  box: number[] | null;
  duration: number;
  done: number;
  num_events: number;
  coders: { name: string; done: number; trains: boolean }[];
}

/** The response of `Recordings.recording`. */
export interface Recording extends RecordingSummary {
  revision: number;
  is_checked?: boolean;
  start: number;
  seconds: number;
  fps: number;
  first_frame: number;
  size: [number, number];
  regions: [string, number, number, number, number][];
  annotated: Interval[];
  unscored: Item[];
  /** The parts of `unscored` that lie in finished time. */
  skipped: Item[];
  events: Item[];
  suggestions: Item[];
  predictions: Item[];
}

/** An open suggestion. Its ends can be moved within `limits`, and the Check view plays them by their `order`. */
export interface Suggestion extends Item {
  video: string;
  order: string;
  limits: Interval;
}

/** A recording in the response of `/checking`. `box` is the left, top, width and height of its region. */
export interface UncheckedRecording
  extends Pick<Recording, "video" | "revision" | "start" | "seconds" | "fps" | "first_frame" | "size"> {
  box: number[] | null;
  unscored_seconds: number;
  is_checked: boolean;
  suggestions: Suggestion[];
  /** The spans that the model cannot score. Their label is empty. */
  unfamiliar: Suggestion[];
}

export interface CurvePoint {
  metric: string;
  held_out: string;
  accuracy: number;
  num_labels: number;
  num_chosen: number;
  num_random?: number;
  num_random_correct?: number;
}

/** The response of `Session.state`. Maps replace its objects, because a class may be called `constructor`. */
export interface State {
  run: string;
  kind: "clips" | "recordings";
  coder: string | null;
  is_blind: boolean;
  classes: string[];
  styles: Map<string, { color: string; key: string }>;
  counts: Map<string, number>;
  missing_classes: string[];
  warnings: string[];
  /** The labels that have changed both on the page and in the label file. */
  conflicts: { title: string; difference: string }[];
  multi_label: boolean;
  progress: string;
  curve: CurvePoint[];
  is_stale: boolean;
  has_report: boolean;
  num_unlabeled?: number;
  recordings?: RecordingSummary[];
  point_classes?: string[];
  unscored_seconds?: Record<string, number>;
  background_seconds?: number;
  lacks_background?: boolean;
  training_coder?: string | null;
}

/** The response of `Session.training`. */
export interface Training {
  is_running: boolean;
  phase: "idle" | "checking" | "features" | "training" | "finished" | "needs_labels" | "failed" | "interrupted";
  done?: number;
  total?: number;
  seconds_left?: number;
  message?: string;
  log: string;
}

/** The position of the playhead when a key was pressed. */
export interface Moment {
  video: string;
  time: number;
}

export interface Command {
  keys: string[];
  aliases?: string[];
  /** The caption in the footer. */
  text?: string;
  /** The description in the list of all keys. */
  help?: string;
  /** The id of a button that also runs the command. */
  button?: string;
  isOffered?(): boolean;
  /** Whether the command can run immediately, ahead of edits that are still being saved. */
  isUrgent?(): boolean;
  run(key?: string, event?: KeyboardEvent, moment?: Moment): unknown;
}

export interface View {
  /** The kind of run that has this view. By default, both kinds have it. */
  kind?: string;
  commands: Command[];
  open(): unknown;
  refresh?(): unknown;
  close?(): unknown;
  chooseClass?(name: string, moment?: Moment): unknown;
  momentOf?(event: Event): Moment | undefined;
}
