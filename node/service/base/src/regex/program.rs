//! Compiles a parsed expression to the instructions of a backtracking search.

use std::{collections::BTreeMap, ptr};

use fancy_regex::{Assertion, BacktrackingControlVerb, Expr, LookAround};

use super::class::Class;

/// The most parts of an expression, with its repetitions written out: dozens of `{1,255}`, and about 1 MiB.
const PARTS_MAX: usize = 1 << 14;

/// The most `\w` and `\p{…}` in the distinct classes of an expression. Each has several kilobytes of ranges.
const WIDE_CLASSES_MAX: usize = 64;

/// The positions of the instruction that always fails, and of the first one.
const FAIL: Pc = 0;
pub(super) const START: Pc = 1;

/// The position of an instruction.
pub(super) type Pc = u32;

/// A compiled expression.
#[derive(Debug, Default)]
pub(super) struct Program {
    pub(super) instructions: Vec<Instruction>,
    pub(super) classes: Vec<Class>,
    /// Each capture group has three slots: where it has begun and ended, and where it was entered. Loops have one.
    pub(super) slot_count: u32,
    pub(super) reads_captures: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Instruction {
    Fail,
    /// Ends the search, or the test that it is part of.
    Match,
    Char {
        expected: char,
        ignores_case: bool,
    },
    Class(u32),
    Any {
        takes_newline: bool,
        takes_return: bool,
    },
    Assert(Assertion),
    Jump(Pc),
    /// Tries the first, and then the second.
    Split(Pc, Pc),
    /// Notes the position in a slot.
    Mark(u32),
    /// Repeats a loop, unless its last round has consumed nothing.
    Again {
        mark: u32,
        start: Pc,
    },
    /// Ends the capture group with these slots.
    Capture(u32),
    Backref {
        slots: u32,
        ignores_case: bool,
    },
    HasCaptured(u32),
    /// Searches with the instructions that follow, and never backtracks into them.
    Test {
        direction: Direction,
        matched: Pc,
        unmatched: Pc,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ahead,
    /// At most so many characters.
    Behind(u16),
    /// Ahead, and the search goes on where the test has ended.
    Consuming,
}

#[derive(Default)]
struct Compiler<'a> {
    program: Program,
    /// In the order of their numbers.
    groups: Vec<&'a Expr>,
    classes: BTreeMap<(&'a str, bool), u32>,
    part_count: usize,
    wide_class_count: usize,
}

type Compiled = Result<(), String>;

impl Program {
    pub(super) fn compile(pattern: &str) -> Result<Self, String> {
        let tree = Expr::parse_tree(pattern).map_err(|error| error.to_string())?;
        let mut compiler = Compiler::default();
        compiler.find_groups(&tree.expr);
        compiler.program.slot_count = 3 * compiler.groups.len() as u32;
        compiler.push(Instruction::Fail);
        compiler.emit(&tree.expr)?;
        compiler.push(Instruction::Match);
        compiler.program.instructions.shrink_to_fit();
        compiler.program.classes.shrink_to_fit();
        Ok(compiler.program)
    }

    pub(super) fn bytes(&self) -> usize {
        let classes: usize = self.classes.iter().map(Class::bytes).sum();
        2 * size_of::<Self>() + size_of_val(&*self.instructions) + classes
    }
}

impl<'a> Compiler<'a> {
    fn find_groups(&mut self, expr: &'a Expr) {
        self.groups.extend(matches!(expr, Expr::Group(_)).then_some(expr));
        expr.children_iter().for_each(|child| self.find_groups(child));
    }

    fn emit(&mut self, expr: &'a Expr) -> Compiled {
        self.part_count += 1;
        if self.part_count > PARTS_MAX {
            return Err(format!("it has more than {PARTS_MAX} parts with its repetitions written out"));
        }
        let instruction = match expr {
            Expr::Empty | Expr::KeepOut => return Ok(()),
            Expr::Literal { val, casei } => return self.literal(val.chars(), *casei),
            Expr::LiteralBytes { bytes } => {
                return self.literal(bytes.iter().copied().map(char::from), false);
            }
            Expr::Concat(parts) => return parts.iter().try_for_each(|part| self.emit(part)),
            Expr::Alt(alternatives) => return self.alternation(alternatives),
            Expr::Repeat { child, lo, hi, greedy } => return self.repetition(child, (*lo, *hi), *greedy),
            Expr::LookAround(inner, kind) => return self.look_around(inner, *kind),
            Expr::AtomicGroup(inner) => return self.conditional(inner, &Expr::Empty, None),
            Expr::Conditional { condition, true_branch, false_branch } => {
                return self.conditional(condition, true_branch, Some(false_branch));
            }
            Expr::Group(inner) => {
                let slots = 3 * self.groups.iter().take_while(|group| !ptr::eq(**group, expr)).count() as u32;
                self.push(Instruction::Mark(slots + 2));
                self.emit(inner)?;
                Instruction::Capture(slots)
            }
            Expr::Any { newline, crlf } => {
                Instruction::Any { takes_newline: *newline, takes_return: *newline || !crlf }
            }
            Expr::Delegate { inner, casei } => Instruction::Class(self.class(inner, *casei)?),
            Expr::Assertion(assertion) => Instruction::Assert(*assertion),
            Expr::ContinueFromPreviousMatchEnd => Instruction::Assert(Assertion::StartText),
            Expr::Backref { group, casei } => {
                Instruction::Backref { slots: self.slots_of(*group)?, ignores_case: *casei }
            }
            Expr::BackrefExistsCondition { group, relative_recursion_level: None } => {
                Instruction::HasCaptured(self.slots_of(*group)?)
            }
            Expr::BacktrackingControlVerb(BacktrackingControlVerb::Fail) => Instruction::Fail,
            _ => return Err(r"subroutines, absent operators, verbs and \R are not supported".to_owned()),
        };
        self.push(instruction);
        Ok(())
    }

    fn literal(&mut self, characters: impl Iterator<Item = char>, ignores_case: bool) -> Compiled {
        for (index, expected) in characters.enumerate() {
            self.part_count += index.min(1);
            self.push(Instruction::Char { expected, ignores_case });
        }
        Ok(())
    }

    fn alternation(&mut self, alternatives: &'a [Expr]) -> Compiled {
        let Some((last, others)) = alternatives.split_last() else { return Ok(()) };
        let mut jumps = Vec::new();
        for alternative in others {
            let split = self.reserve();
            self.emit(alternative)?;
            jumps.push(self.reserve());
            self.set(split, Instruction::Split(split + 1, self.next()));
        }
        self.emit(last)?;
        jumps.into_iter().for_each(|jump| self.set(jump, Instruction::Jump(self.next())));
        Ok(())
    }

    fn repetition(&mut self, child: &'a Expr, (min, max): (usize, usize), is_greedy: bool) -> Compiled {
        if min > max {
            return Err("a repetition's minimum is above its maximum".to_owned());
        }
        (0..min).try_for_each(|_| self.emit(child))?;
        let mut splits = Vec::new();
        if max == usize::MAX {
            let (start, mark) = (self.reserve(), self.program.slot_count);
            splits.push(start);
            self.program.slot_count += 1;
            self.push(Instruction::Mark(mark));
            self.emit(child)?;
            self.push(Instruction::Again { mark, start });
        } else {
            for _ in min..max {
                splits.push(self.reserve());
                self.emit(child)?;
            }
        }
        for split in splits {
            let (more, done) = (split + 1, self.next());
            self.set(
                split,
                if is_greedy { Instruction::Split(more, done) } else { Instruction::Split(done, more) },
            );
        }
        Ok(())
    }

    fn look_around(&mut self, inner: &'a Expr, kind: LookAround) -> Compiled {
        let test = self.test(inner)?;
        let is_unbounded =
            |part: &Expr| matches!(part, Expr::Repeat { hi: usize::MAX, .. } | Expr::Backref { .. });
        let direction = match kind {
            LookAround::LookAhead | LookAround::LookAheadNeg => Direction::Ahead,
            _ if inner.has_descendant_or_self(is_unbounded) => {
                return Err("a look-behind must have a bounded length".to_owned());
            }
            // No instruction consumes more than one character.
            _ => Direction::Behind(u16::try_from(self.next() - test).unwrap_or(u16::MAX)),
        };
        let (matched, unmatched) = match kind {
            LookAround::LookAhead | LookAround::LookBehind => (self.next(), FAIL),
            LookAround::LookAheadNeg | LookAround::LookBehindNeg => (FAIL, self.next()),
        };
        self.set(test, Instruction::Test { direction, matched, unmatched });
        Ok(())
    }

    /// Without `otherwise`, it fails if the condition does not match.
    fn conditional(&mut self, condition: &'a Expr, then: &'a Expr, otherwise: Option<&'a Expr>) -> Compiled {
        let (test, matched) = (self.test(condition)?, self.next());
        self.emit(then)?;
        let jump = self.reserve();
        let unmatched = if otherwise.is_some() { self.next() } else { FAIL };
        self.emit(otherwise.unwrap_or(&Expr::Empty))?;
        self.set(jump, Instruction::Jump(self.next()));
        self.set(test, Instruction::Test { direction: Direction::Consuming, matched, unmatched });
        Ok(())
    }

    /// Emits the body of a test, and returns the place that is reserved for the test itself.
    fn test(&mut self, body: &'a Expr) -> Result<Pc, String> {
        let test = self.reserve();
        self.emit(body)?;
        self.push(Instruction::Match);
        Ok(test)
    }

    fn class(&mut self, text: &'a str, ignores_case: bool) -> Result<u32, String> {
        if let Some(known) = self.classes.get(&(text, ignores_case)) {
            return Ok(*known);
        }
        let is_wide = |pair: &&[u8]| matches!(pair, [b'\\', b'w' | b'W' | b'p' | b'P']);
        self.wide_class_count += text.as_bytes().windows(2).filter(is_wide).count();
        if self.wide_class_count > WIDE_CLASSES_MAX {
            return Err(format!(r"its different classes have more than {WIDE_CLASSES_MAX} \w and \p"));
        }
        let index = self.program.classes.len() as u32;
        self.program.classes.push(Class::parse(text, ignores_case)?);
        self.classes.insert((text, ignores_case), index);
        Ok(index)
    }

    fn slots_of(&mut self, group: usize) -> Result<u32, String> {
        self.program.reads_captures = true;
        match (1..=self.groups.len()).contains(&group) {
            true => Ok(3 * (group as u32 - 1)),
            false => Err(format!("it has no group {group}")),
        }
    }

    /// Leaves room for an instruction whose targets are not known yet.
    fn reserve(&mut self) -> Pc {
        self.push(Instruction::Fail);
        self.next() - 1
    }

    fn set(&mut self, reserved: Pc, instruction: Instruction) {
        self.program.instructions[reserved as usize] = instruction;
    }

    fn push(&mut self, instruction: Instruction) {
        self.program.instructions.push(instruction);
    }

    fn next(&self) -> Pc {
        self.program.instructions.len() as Pc
    }
}
