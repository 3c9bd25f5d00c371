// Play a recording: the file itself if the browser can decode it, and otherwise previews of a few seconds each.

import { request, showError } from "./common.js";

const SEGMENT_SECONDS = 6;
const SEGMENTS_AHEAD = 2;
const VIDEO_TYPE = 'video/mp4; codecs="avc1.42C01F"';
const AUDIO_TYPE = 'audio/mp4; codecs="flac"';
// Times are saved in milliseconds.
const ROUNDING_SECONDS = 0.0006;

const nextEvent = (target, name) => new Promise((resolve) => target.addEventListener(name, resolve, { once: true }));

function playsFile(video, recording) {
  return new Promise((resolve) => {
    // A browser that knows only the sound's codec loads the file without a picture.
    // One that finds another duration has another clock, and the labels would be shifted.
    video.onloadeddata = () => resolve(video.videoWidth > 0 && Math.abs(video.duration - recording.seconds) < 0.15);
    video.onerror = () => resolve(false);
    video.src = `videos/${recording.video}`;
  });
}

function isBuffered(buffer, time) {
  for (let range = 0; range < buffer.buffered.length; range += 1) {
    if (buffer.buffered.start(range) <= time && time <= buffer.buffered.end(range)) {
      return true;
    }
  }
  return false;
}

async function download(route, recording, offset, seconds) {
  const response = await request(
    `${route}/${recording.video}?offset=${offset}&seconds=${seconds}&fps=${recording.fps}`,
  );
  return response.arrayBuffer();
}

async function hasAudio(recording) {
  return MediaSource.isTypeSupported(AUDIO_TYPE) && (await download("audio", recording, 0, 0.1)).byteLength > 0;
}

/** Keep the segments at and after the playhead in the `buffers` of each route, until the player gets another source. */
async function feed(video, source, buffers, recording) {
  const isLoaded = (time) => Object.values(buffers).every((buffer) => isBuffered(buffer, time));
  const requested = new Set();
  // Segments hold whole frames, so that each frame keeps its time.
  const length = Math.ceil(SEGMENT_SECONDS * recording.fps) / recording.fps;
  while (source.readyState !== "closed") {
    const first = Math.floor(video.currentTime / length);
    const starts = Array.from({ length: 1 + SEGMENTS_AHEAD }, (_, index) => (first + index) * length);
    const endOf = (start) => Math.min(start + length, recording.seconds);
    // The browser may evict a segment. A segment that fails is tried again after the next seek.
    const start = starts.find((time) =>
      time < recording.seconds && !requested.has(time) && !isLoaded((time + endOf(time)) / 2)
    );
    video.onseeking = () => requested.clear();
    if (start === undefined) {
      // Otherwise the player waits for more frames, and never ends. The next segment reopens the source.
      if (
        source.readyState === "open" && endOf(starts.at(-1)) === recording.seconds && isLoaded(recording.seconds - 0.5)
      ) {
        source.endOfStream();
      }
      await new Promise((resolve) => setTimeout(resolve, 100));
      continue;
    }
    requested.add(start);
    try {
      for (const [route, buffer] of Object.entries(buffers)) {
        const content = await download(route, recording, start, Math.max(endOf(start) - start, 1 / recording.fps));
        if (source.readyState !== "closed") {
          buffer.timestampOffset = start;
          buffer.appendBuffer(content);
          await nextEvent(buffer, "updateend");
        }
      }
    } catch (error) {
      showError(error);
    }
  }
}

/** Return the conversions between a recording's frame numbers, which count from 0, and the times at which they begin. */
export function frameClock(recording, times = []) {
  const count = times.length || Math.round((recording.seconds - recording.first_frame) * recording.fps);
  const timeOf = (
    frame,
  ) => (frame >= count ? recording.seconds : (times[frame] ?? recording.first_frame + frame / recording.fps));
  const frameAt = (time) => {
    let [low, high] = [0, count];
    while (low < high) {
      const middle = Math.ceil((low + high) / 2);
      [low, high] = timeOf(middle) <= time + ROUNDING_SECONDS ? [middle, high] : [low, middle - 1];
    }
    return low;
  };
  return { count, timeOf, frameAt };
}

/** Give a recording to the player, and return whether it plays the file itself. */
export async function openRecording(video, recording) {
  if (await playsFile(video, recording)) {
    return true;
  }
  const source = new MediaSource();
  video.src = URL.createObjectURL(source);
  await nextEvent(source, "sourceopen");
  source.duration = recording.seconds;
  const buffers = { previews: source.addSourceBuffer(VIDEO_TYPE) };
  if (await hasAudio(recording)) {
    buffers.audio = source.addSourceBuffer(AUDIO_TYPE);
  }
  feed(video, source, buffers, recording);
  return false;
}
