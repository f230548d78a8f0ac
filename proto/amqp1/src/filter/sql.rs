//! Parses an SQL filter by recursive descent.

use std::cmp::Ordering;

use super::expression::{Expression, Operator, Scalar};
use super::like::Pattern;
use super::token::{self, expected, invalid};
use crate::Error;
use crate::value::Value;

/// How deeply parentheses may be nested. Each level takes about ten stack frames.
const DEPTH_MAX: usize = 32;

const SUMS: &Operators = &[("+", Operator::Add), ("-", Operator::Subtract)];
const PRODUCTS: &Operators =
    &[("*", Operator::Multiply), ("/", Operator::Divide), ("%", Operator::Remainder)];
const COMPARISONS: &Operators = &[
    ("=", Operator::Equal),
    ("<>", Operator::NotEqual),
    ("!=", Operator::NotEqual),
    ("<", Operator::Order(Ordering::is_lt)),
    ("<=", Operator::Order(Ordering::is_le)),
    (">", Operator::Order(Ordering::is_gt)),
    (">=", Operator::Order(Ordering::is_ge)),
];

type Operators = [(&'static str, Operator)];
type Parsed = Result<Expression, Error>;

pub(super) fn parse(value: Value<'_>) -> Parsed {
    let tokens = token::split(value.text().ok_or_else(|| invalid("it must be a string"))?)?;
    let mut parser = Parser { rest: &tokens, depth: 0 };
    let expression = parser.condition()?;
    parser.rest.first().map_or(Ok(expression), |extra| Err(expected("an operator such as AND", extra)))
}

struct Parser<'a> {
    rest: &'a [&'a str],
    depth: usize,
}

impl<'a> Parser<'a> {
    fn condition(&mut self) -> Parsed {
        self.chain(&[("OR", Operator::Or)], |parser| parser.chain(&[("AND", Operator::And)], Self::negation))
    }

    fn negation(&mut self) -> Parsed {
        if self.skip(&["NOT"]) { Ok(Expression::Not(self.negation()?.into())) } else { self.predicate() }
    }

    fn predicate(&mut self) -> Parsed {
        let left = self.sum()?;
        Ok(if let Some(operator) = self.operator(COMPARISONS) {
            left.join(operator, self.sum()?)
        } else if self.skip(&["IS", "NULL"]) {
            Expression::IsNull(left.into())
        } else if self.skip(&["IS", "NOT", "NULL"]) {
            Expression::Not(Expression::IsNull(left.into()).into())
        } else if self.skip(&["LIKE"]) {
            self.like(left)?
        } else if self.skip(&["NOT", "LIKE"]) {
            Expression::Not(self.like(left)?.into())
        } else if self.skip(&["IN"]) {
            self.list(left)?
        } else if self.skip(&["NOT", "IN"]) {
            Expression::Not(self.list(left)?.into())
        } else {
            left
        })
    }

    fn like(&mut self, left: Expression) -> Parsed {
        let text = self.string()?;
        let escape = if self.skip(&["ESCAPE"]) { Some(self.string()?.parse()) } else { None };
        let escape = escape.transpose().map_err(|_| invalid("ESCAPE takes one character"))?;
        Ok(Expression::Like(left.into(), Pattern::parse(&text, escape).map_err(|why| invalid(&why))?.into()))
    }

    fn list(&mut self, left: Expression) -> Parsed {
        self.require("(")?;
        let mut list = vec![self.sum()?];
        while self.skip(&[","]) {
            list.push(self.sum()?);
        }
        self.require(")").map(|()| Expression::In(left.into(), list))
    }

    fn sum(&mut self) -> Parsed {
        self.chain(SUMS, |parser| parser.chain(PRODUCTS, Self::signed))
    }

    fn signed(&mut self) -> Parsed {
        let Some(sign) = self.operator(SUMS) else { return self.primary() };
        Ok(Expression::Constant(Scalar::Integer(0)).join(sign, self.primary()?))
    }

    fn primary(&mut self) -> Parsed {
        match self.take() {
            "UTC" if self.skip(&["(", ")"]) => Ok(Expression::Now),
            "(" if self.depth == DEPTH_MAX => Err(invalid(&format!("parentheses may nest {DEPTH_MAX} deep"))),
            "(" => {
                self.depth += 1;
                let inner = self.condition()?;
                self.depth -= 1;
                self.require(")").map(|()| inner)
            }
            other => token::operand(other),
        }
    }

    /// Parses operands that are joined by left-associative operators.
    fn chain(&mut self, operators: &Operators, operand: fn(&mut Self) -> Parsed) -> Parsed {
        let mut left = operand(self)?;
        while let Some(operator) = self.operator(operators) {
            left = left.join(operator, operand(self)?);
        }
        Ok(left)
    }

    fn operator(&mut self, operators: &Operators) -> Option<Operator> {
        operators.iter().find_map(|&(token, operator)| self.skip(&[token]).then_some(operator))
    }

    fn string(&mut self) -> Result<String, Error> {
        let next = self.take();
        token::string(next).ok_or_else(|| expected("a string", next))
    }

    fn require(&mut self, token: &'a str) -> Result<(), Error> {
        if self.skip(&[token]) { Ok(()) } else { Err(expected(token, self.take())) }
    }

    fn skip(&mut self, tokens: &[&'a str]) -> bool {
        self.rest.strip_prefix(tokens).map(|rest| self.rest = rest).is_some()
    }

    /// Takes the next token, which is empty at the end.
    fn take(&mut self) -> &'a str {
        self.rest.split_off_first().copied().unwrap_or_default()
    }
}
