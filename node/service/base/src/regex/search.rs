//! Runs a program on a name by backtracking. Every instruction is a step, and memory grows only with the steps.

use std::ops::RangeInclusive;

use fancy_regex::Assertion;

use super::{
    class::are_equal,
    program::{Direction, Instruction, Pc, Program, START},
};

/// After this many branches, a search remembers those that it has taken, and so never takes exponential time. Most
/// searches end sooner, and save the memory for that.
const REMEMBERS_AFTER: usize = 256;

/// The value of a slot that has not been set.
const UNSET: usize = usize::MAX;

struct OutOfSteps;

struct Search<'a> {
    program: &'a Program,
    name: Vec<char>,
    steps_left: usize,
    slots: Vec<usize>,
    /// Slots with their earlier values.
    undo: Vec<(u32, usize)>,
}

/// The branches of the search, or of one test within it.
#[derive(Default)]
struct Branches {
    /// Those that are left to try, each with its position in the name and the length of `undo`.
    untried: Vec<(Pc, usize, usize)>,
    count: usize,
    /// A bit for each instruction at each position.
    taken: Vec<u64>,
}

/// Returns whether the program matches, or `None` if these steps are too few; and the steps that are left.
pub(super) fn is_match(program: &Program, name: &str, steps_left: usize) -> (Option<bool>, usize) {
    let (name, slots) = (name.chars().collect(), vec![UNSET; program.slot_count as usize]);
    let mut search = Search { program, name, steps_left, slots, undo: Vec::new() };
    match search.spend(search.slots.len()).and_then(|()| search.run(START, 0..=search.name.len(), None)) {
        Ok(end) => (Some(end.is_some()), search.steps_left),
        Err(OutOfSteps) => (None, 0),
    }
}

impl Search<'_> {
    /// Returns the end of the first match that begins at one of these positions, and ends where it has to.
    fn run(
        &mut self,
        first: Pc,
        starts: RangeInclusive<usize>,
        end: Option<usize>,
    ) -> Result<Option<usize>, OutOfSteps> {
        let (mut branches, undo_count) = (Branches::default(), self.undo.len());
        let mut starts = starts.map(|start| (first, start, undo_count));
        while let Some((pc, at, undo_count)) = branches.untried.pop().or_else(|| starts.next()) {
            self.roll_back(undo_count);
            let found = self.follow(pc, at, &mut branches)?;
            if found.is_some() && (end.is_none() || found == end) {
                return Ok(found);
            }
        }
        self.roll_back(undo_count);
        Ok(None)
    }

    /// Follows one branch until it matches or fails.
    fn follow(
        &mut self,
        mut pc: Pc,
        mut at: usize,
        branches: &mut Branches,
    ) -> Result<Option<usize>, OutOfSteps> {
        loop {
            self.spend(1)?;
            let (instruction, character) =
                (self.program.instructions[pc as usize], self.name.get(at).copied());
            let mut consume = |fits: &dyn Fn(char) -> bool| {
                at += 1;
                character.is_some_and(fits)
            };
            pc += 1;
            let mut holds = true;
            match instruction {
                Instruction::Fail => holds = false,
                Instruction::Match => return Ok(Some(at)),
                Instruction::Char { expected, ignores_case } => {
                    holds = consume(&|found| are_equal(found, expected, ignores_case));
                }
                Instruction::Class(index) => {
                    holds = consume(&|found| self.program.classes[index as usize].contains(found));
                }
                Instruction::Any { takes_newline, takes_return } => {
                    holds =
                        consume(&|found| (takes_newline || found != '\n') && (takes_return || found != '\r'));
                }
                Instruction::Assert(assertion) => holds = self.is_true(assertion, at),
                Instruction::Jump(target) => pc = target,
                Instruction::Split(first, second) => {
                    holds = self.is_new(branches, pc, at)?;
                    branches.untried.extend(holds.then_some((second, at, self.undo.len())));
                    pc = first;
                }
                Instruction::Mark(slot) => self.set(slot, at),
                Instruction::Again { mark, start } if self.slots[mark as usize] != at => pc = start,
                Instruction::Again { .. } => {}
                Instruction::Capture(slots) => {
                    self.set(slots, self.slots[slots as usize + 2]);
                    self.set(slots + 1, at);
                }
                Instruction::HasCaptured(slots) => holds = self.slots[slots as usize] != UNSET,
                Instruction::Backref { slots, ignores_case } => {
                    match self.repeats(slots, at, ignores_case)? {
                        Some(end) => at = end,
                        None => holds = false,
                    }
                }
                Instruction::Test { direction, matched, unmatched } => {
                    let end = match direction {
                        Direction::Behind(most) => {
                            self.run(pc, at.saturating_sub(most.into())..=at, Some(at))?
                        }
                        Direction::Ahead | Direction::Consuming => self.run(pc, at..=at, None)?,
                    };
                    pc = if end.is_some() { matched } else { unmatched };
                    at = end.filter(|_| direction == Direction::Consuming).unwrap_or(at);
                }
            }
            if !holds {
                return Ok(None);
            }
        }
    }

    /// Whether a branch may end otherwise than one that was taken before.
    fn is_new(&mut self, branches: &mut Branches, pc: Pc, at: usize) -> Result<bool, OutOfSteps> {
        branches.count += 1;
        if branches.count < REMEMBERS_AFTER || self.program.reads_captures {
            return Ok(true);
        }
        let positions = self.name.len() + 1;
        if branches.taken.is_empty() {
            let words = (self.program.instructions.len() * positions).div_ceil(64);
            self.spend(words / 8)?;
            branches.taken = vec![0; words];
        }
        let index = pc as usize * positions + at;
        let (word, bit) = (&mut branches.taken[index / 64], 1 << (index % 64));
        Ok(std::mem::replace(word, *word | bit) & bit == 0)
    }

    /// Returns where a repetition of a capture group ends, if one begins here.
    fn repeats(&mut self, slots: u32, at: usize, ignores_case: bool) -> Result<Option<usize>, OutOfSteps> {
        let captured = self.slots[slots as usize]..self.slots[slots as usize + 1];
        self.spend(captured.len())?;
        let end = at + captured.len();
        let (Some(captured), Some(here)) = (self.name.get(captured), self.name.get(at..end)) else {
            return Ok(None);
        };
        let is_same = captured.iter().zip(here).all(|(left, right)| are_equal(*left, *right, ignores_case));
        Ok(is_same.then_some(end))
    }

    fn is_true(&self, assertion: Assertion, at: usize) -> bool {
        let (before, after) = (self.name[..at].last().copied(), self.name.get(at).copied());
        let is_word = |character: Option<char>| character.is_some_and(regex_syntax::is_word_character);
        match assertion {
            Assertion::StartText => before.is_none(),
            Assertion::EndText => after.is_none(),
            Assertion::EndTextIgnoreTrailingNewlines { .. } => matches!(self.name[at..], [] | ['\n']),
            Assertion::StartLine { .. } | Assertion::StartLineOniguruma { .. } => {
                matches!(before, None | Some('\n'))
            }
            Assertion::EndLine { .. } => matches!(after, None | Some('\n')),
            Assertion::LeftWordBoundary => !is_word(before) && is_word(after),
            Assertion::LeftWordHalfBoundary => !is_word(before),
            Assertion::RightWordBoundary => is_word(before) && !is_word(after),
            Assertion::RightWordHalfBoundary => !is_word(after),
            Assertion::WordBoundary => is_word(before) != is_word(after),
            Assertion::NotWordBoundary => is_word(before) == is_word(after),
        }
    }

    fn set(&mut self, slot: u32, value: usize) {
        self.undo.push((slot, std::mem::replace(&mut self.slots[slot as usize], value)));
    }

    fn roll_back(&mut self, undo_count: usize) {
        for (slot, value) in self.undo.drain(undo_count..).rev() {
            self.slots[slot as usize] = value;
        }
    }

    fn spend(&mut self, steps: usize) -> Result<(), OutOfSteps> {
        self.steps_left = self.steps_left.checked_sub(steps).ok_or(OutOfSteps)?;
        Ok(())
    }
}
