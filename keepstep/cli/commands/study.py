"""study: short trials that answer one question about a job."""

import typer

from keepstep.cli.commands import precision, resume

study = typer.Typer(help="Answer a question about a job with short trials.", no_args_is_help=True, rich_markup_mode=None)
study.command()(resume.resume)
study.command()(precision.precision)
