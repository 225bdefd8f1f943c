"""Reads SQL text: tokens, parameters, syntax trees and names."""
