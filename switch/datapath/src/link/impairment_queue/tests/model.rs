//! A naive model of an impaired link. It keeps whole frames in plain lists, visits every change of the schedule and every
//! delivery opportunity of the trace, and follows the pseudocode of CoDel in RFC 8289.

use super::*;

struct Packet {
    raw: Vec<u8>,
    chance: Chance,
    since: Instant,
}

impl Packet {
    fn bytes(&self) -> u64 {
        (self.raw.len() - vnet_hdr::HEADER_BYTES) as u64
    }
}

#[derive(Default)]
struct Control {
    first_above: Option<Instant>,
    drop_next: Option<Instant>,
    count: u32,
    last_count: u32,
    is_dropping: bool,
    max_packet: u64,
}

pub struct Model {
    pub stats: ImpairmentStats,
    pub delivered: Vec<(Instant, Vec<u8>)>,
    setting: Setting,
    now: Instant,
    /// The index of the schedule's next step and of the trace's next opportunity, counted through all repetitions.
    step: usize,
    opportunity: usize,
    start: Instant,
    current: Impairment,
    is_stopped: bool,
    was_lost: bool,
    queue: Vec<Packet>,
    control: Control,
    /// The packet on the line, and what is left of it: bytes with a trace, and otherwise billionths of a bit.
    on_line: Option<(Packet, i128)>,
    /// Capacity that the line has left in this very nanosecond, in the same unit.
    surplus: i128,
    delayed: Vec<(Instant, Packet)>,
    last_release: Instant,
}

impl Model {
    pub fn new(now: Instant) -> Model {
        let setting =
            Setting { impairment: Impairment::default(), schedule: None, trace_ms: None, age_ms: 0 };
        Model {
            stats: ImpairmentStats::default(),
            delivered: Vec::new(),
            current: setting.impairment,
            is_stopped: false,
            setting,
            now,
            step: 0,
            opportunity: 0,
            start: now,
            was_lost: false,
            queue: Vec::new(),
            control: Control::default(),
            on_line: None,
            surplus: 0,
            delayed: Vec::new(),
            last_release: now,
        }
    }

    pub fn set(&mut self, setting: Setting, now: Instant) {
        let (had_trace, old_rate) = (self.setting.trace_ms.is_some(), self.current.bits_per_s);
        let surplus = self.surplus;
        (self.start, self.current) = (now - Duration::from_millis(setting.age_ms), setting.impairment);
        (self.setting, self.step, self.opportunity) = (setting, 0, 0);
        (self.stats, self.control, self.was_lost, self.is_stopped) = Default::default();
        while self.next_step().is_some_and(|at| at <= now) {
            self.apply_step();
        }
        while self.next_opportunity().is_some_and(|at| at < now) {
            self.opportunity += 1;
        }
        let uses_trace = had_trace || self.setting.trace_ms.is_some();
        self.surplus = if uses_trace || old_rate != self.current.bits_per_s { 0 } else { surplus };
        if let Some((packet, _)) = self.on_line.take_if(|_| uses_trace) {
            self.queue.insert(0, packet);
        }
        let longest = Duration::from_micros(self.current.delay_us + self.current.jitter_us);
        self.delayed.iter_mut().for_each(|(at, packet)| *at = (*at).min(packet.since + longest).max(now));
        self.last_release = self.delayed.iter().map(|(at, _)| *at).max().unwrap_or(now);
        self.run_until(now);
        let keeps =
            |model: &Model, count: usize| model.has_room(&model.queue[..count], model.queue[count].bytes());
        let kept = (0..self.queue.len()).take_while(|count| keeps(self, *count)).count();
        self.stats.overflowed += self.queue.drain(kept..).count() as u64;
    }

    fn next_step(&self) -> Option<Instant> {
        let (steps, repeats) = self.setting.schedule.as_ref()?;
        let ms = steps.iter().cycle().take(self.step).map(|(ms, ..)| ms).sum();
        (*repeats || self.step < steps.len()).then(|| self.start + Duration::from_millis(ms))
    }

    fn apply_step(&mut self) {
        let steps = &self.setting.schedule.as_ref().unwrap().0;
        let Impairment { jitter_reorders, codel_target_us, codel_interval_us, .. } = self.current;
        let (_, step, is_stopped) = steps[self.step % steps.len()];
        self.is_stopped = is_stopped;
        if is_stopped
            && self.setting.trace_ms.is_some()
            && let Some((packet, _)) = self.on_line.take()
        {
            self.queue.insert(0, packet);
        }
        if step.bits_per_s != self.current.bits_per_s {
            self.surplus = 0;
        }
        self.current = Impairment { jitter_reorders, codel_target_us, codel_interval_us, ..step };
        self.step += 1;
    }

    fn next_opportunity(&self) -> Option<Instant> {
        let times = self.setting.trace_ms.as_ref()?;
        let (round, index) = (self.opportunity / times.len(), self.opportunity % times.len());
        Some(self.start + Duration::from_millis(round as u64 * times[times.len() - 1] + times[index]))
    }

    /// Returns the sizes of the packet on the line and of those in `queue`.
    fn sizes(&self, queue: &[Packet]) -> Vec<u64> {
        self.on_line.iter().map(|(packet, _)| packet).chain(queue).map(Packet::bytes).collect()
    }

    pub fn backlog(&self) -> Vec<u64> {
        self.sizes(&self.queue)
    }

    fn has_room(&self, queue: &[Packet], bytes: u64) -> bool {
        let sizes = self.sizes(queue);
        let mut verdicts = Vec::new();
        if self.current.limit_frames > 0 {
            verdicts.push(sizes.len() + self.delayed.len() < self.current.limit_frames as usize);
        }
        if self.current.queue_frames > 0 {
            verdicts.push(sizes.len() < self.current.queue_frames as usize);
        }
        if self.current.queue_bytes > 0 {
            verdicts.push(
                sizes.is_empty() || sizes.iter().sum::<u64>() + bytes <= self.current.queue_bytes.into(),
            );
        }
        if !verdicts.is_empty() {
            return !verdicts.contains(&false);
        }

        let of_trace = |times: &Vec<u64>| times.len() as u64 * 1514 * 8_000 / times[times.len() - 1];
        let rate = self.setting.trace_ms.as_ref().map_or(self.current.bits_per_s, of_trace);
        queue.iter().map(Packet::bytes).sum::<u64>() < (rate / 8_000 * 50).max(65_536)
            || self.current.codel_target_us > 0 && queue.len() < 1000
    }

    pub fn take(&mut self, raw: &[u8], now: Instant) -> Result<(), DropReason> {
        let chance = Chance::of_frame(self.setting.impairment.seed, self.stats.frames);
        self.stats.frames += 1;
        self.was_lost = chance.is_lost(&self.current, self.was_lost);
        if self.was_lost {
            self.stats.lost += 1;
            return Err(DropReason::ImpairLoss);
        }
        let copy = chance.duplicate(&self.current);
        self.stats.duplicated += u64::from(copy.is_some());
        let mut results = Vec::new();
        for chance in [chance].into_iter().chain(copy) {
            let has_room = self.has_room(&self.queue, (raw.len() - vnet_hdr::HEADER_BYTES) as u64);
            results.push(if has_room { Ok(()) } else { Err(DropReason::ImpairQueue) });
            self.stats.overflowed += u64::from(!has_room);
            if has_room {
                let mut raw = raw.to_vec();
                self.stats.corrupted += u64::from(chance.corrupt(&self.current, &mut raw));
                self.queue.push(Packet { raw, chance, since: now });
                self.run_until(now);
            }
        }
        results[0]
    }

    pub fn run_until(&mut self, end: Instant) {
        loop {
            while self.next_step().is_some_and(|at| at <= self.now) {
                self.apply_step();
            }
            self.serve_line();
            while let Some(first) = (0..self.delayed.len()).min_by_key(|index| self.delayed[*index].0)
                && self.delayed[first].0 <= self.now
            {
                let (at, packet) = self.delayed.remove(first);
                self.delivered.push((at, packet.raw));
            }
            if self.now == end {
                return;
            }
            let rate = if self.is_stopped { 0 } else { i128::from(self.current.bits_per_s) };
            let left = self.on_line.as_mut().map(|(_, left)| left).filter(|_| rate > 0);
            let sent_at =
                left.map(|left| self.now + Duration::from_nanos(((*left + rate - 1) / rate) as u64));
            let next = [sent_at, self.next_step(), self.next_opportunity()]
                .into_iter()
                .flatten()
                .fold(end, Instant::min);
            self.on_line
                .iter_mut()
                .for_each(|(_, left)| *left -= rate * (next - self.now).as_nanos() as i128);
            (self.now, self.surplus) = (next, 0);
        }
    }

    /// Transmits all that the line can transmit at this instant.
    fn serve_line(&mut self) {
        while self.next_opportunity() == Some(self.now) {
            (self.opportunity, self.surplus) = (self.opportunity + 1, self.surplus + 1504);
        }
        if self.is_stopped {
            return;
        }
        let is_instant = self.setting.trace_ms.is_none() && self.current.bits_per_s == 0;
        loop {
            if let Some((packet, left)) = self.on_line.take() {
                let left = left - std::mem::take(&mut self.surplus);
                if left > 0 && !is_instant {
                    self.on_line = Some((packet, left));
                    return;
                }
                self.surplus = if is_instant { 0 } else { -left };
                self.delay(packet);
            }
            let Some(packet) = self.dequeue() else { return };
            self.put_on_line(packet);
        }
    }

    fn put_on_line(&mut self, packet: Packet) {
        let bytes = i128::from(packet.bytes());
        self.on_line =
            Some((packet, if self.setting.trace_ms.is_some() { bytes - 10 } else { bytes * 8_000_000_000 }));
    }

    fn delay(&mut self, packet: Packet) {
        let (least, most) =
            (self.current.delay_us - self.current.jitter_us, self.current.delay_us + self.current.jitter_us);
        let delay = packet.chance.delay(&self.current);
        assert!((Duration::from_micros(least)..=Duration::from_micros(most)).contains(&delay));
        let at = if packet.chance.skips_delay(&self.current) {
            self.now
        } else if self.current.jitter_reorders {
            self.now + delay
        } else {
            self.last_release = self.last_release.max(self.now + delay);
            self.last_release
        };
        self.delayed.push((at, Packet { since: self.now, ..packet }));
    }

    fn dequeue(&mut self) -> Option<Packet> {
        while !self.queue.is_empty() {
            let mut packet = self.queue.remove(0);
            if self.current.codel_target_us == 0 || !self.must_signal(&packet) {
                return Some(packet);
            }
            if ecn::mark(&mut packet.raw[vnet_hdr::HEADER_BYTES..]) {
                self.stats.codel_marked += 1;
                return Some(packet);
            }
            self.stats.codel_dropped += 1;
        }
        None
    }

    fn must_signal(&mut self, packet: &Packet) -> bool {
        let [target, interval] =
            [self.current.codel_target_us, self.current.codel_interval_us].map(Duration::from_micros);
        let (now, control) = (self.now, &mut self.control);
        let control_law = |time: Instant, count: u32| Some(time + interval.div_f64(f64::from(count).sqrt()));
        control.max_packet = control.max_packet.max(packet.bytes());
        let mut ok_to_drop = false;
        if now - packet.since < target
            || self.queue.iter().map(Packet::bytes).sum::<u64>() <= control.max_packet
        {
            control.first_above = None;
        } else if let Some(first_above) = control.first_above {
            ok_to_drop = now >= first_above;
        } else {
            control.first_above = Some(now + interval);
        }
        if control.is_dropping {
            control.is_dropping = ok_to_drop;
            if ok_to_drop && Some(now) >= control.drop_next {
                control.count += 1;
                control.drop_next = control_law(control.drop_next.unwrap(), control.count);
                return true;
            }
        } else if ok_to_drop {
            let delta = control.count - control.last_count;
            control.count =
                if delta > 1 && now - control.drop_next.unwrap() < 16 * interval { delta } else { 1 };
            (control.is_dropping, control.last_count) = (true, control.count);
            control.drop_next = control_law(now, control.count);
            return true;
        }
        false
    }
}
